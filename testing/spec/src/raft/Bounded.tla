------------------------------ MODULE Bounded ------------------------------
(*
The part of Raft.tla that we search. Besides the bounds, three shortcuts keep it small:

  * A leader sends its entries as soon as it can, each in a message of its own. So there are no
    batches or empty heartbeats, and each entry that arrives uses up one of MaxResponses.
  * A replica that counts votes or responses has heard everything that was sent.
  * Nobody steps down without a reason, since a leader can just as well do nothing.
*)
EXTENDS Raft

CONSTANTS
    Term1, Term2, Term3, Term4,  \* Who may campaign in each term.
    MaxLog,                      \* A leader appends no entry beyond this index, so a full log cannot win.
    MaxResponses,                \* Once this many different responses are sent, Appends get lost.
    Proposers,                   \* Who may propose.
    Readers,                     \* Who may begin one read after each start.
    NewVoters,                   \* The voters to which a leader may change, if any.
    Slow,                        \* Who writes in the background. For the others, the world waits.
    Crashing,                    \* Who may crash, any number of times.
    Losing                       \* Who may lose its disk, once.

Candidates(term) == IF term <= 4 THEN <<Term1, Term2, Term3, Term4>>[term] ELSE {}

Appends(i) == {AppendEntries(i, k - 1, k, node[i].commit, Len(node[i].reads)) : k \in 1..Len(node[i].log)}
MustSend(i) == Leads(i) /\ ~(Appends(i) \subseteq net)
MustWrite(i) == i \notin Slow /\ (Stored(node[i]) # disk[i] \/ node[i].queued # {})

\* Replicate for each entry, and on a fast disk BeginWrite and EndWrite, all in one step.
Flush(i) ==
    LET appends == IF Leads(i) THEN Appends(i) ELSE {}
    IN IF i \in Slow THEN Send(appends)
       ELSE /\ disk' = [disk EXCEPT ![i] = Stored(node[i])]
            /\ writing' = [writing EXCEPT ![i] = Idle(Stored(node[i]))]
            /\ net' = net \cup appends \cup node[i].queued
            /\ forgotten' = forgotten \ node[i].queued
            /\ node' = [node EXCEPT ![i].queued = {}]
            /\ UNCHANGED <<won, committed>>

Step(i) ==
    \/ i \in Candidates(node[i].term + 1) /\ Campaign(i)
    \/ \E m \in net : EnterTerm(i, m.term) \/ Grant(i, m)
    \/ /\ Cardinality({m \in net : m.type = "response"}) < MaxResponses
       /\ \E m \in net : Accept(i, m) \/ (i \in Slow /\ \E k \in 1..Len(node[i].log) : RespondEarly(i, m, k))
    \/ \E k \in 1..Len(node[i].log) : Commit(i, k, net)
    \/ /\ Len(node[i].log) < MaxLog
       /\ \/ Win(i, net)
          \/ i \in Proposers /\ Propose(i, 1)
          \/ NewVoters # Members(node[i].log).voters /\ BeginChange(i, NewVoters)
          \/ EndChange(i)
          \/ \E j \in Replicas : AppendBarrier(i, j)
    \/ i \in Readers /\ node[i].reads = <<>> /\ BeginRead(i)
    \/ i \in Slow /\ (BeginWrite(i) \/ EndWrite(i))
    \/ i \in Crashing /\ Restart(i, 0)
    \/ i \in Losing /\ node[i].losses = 0 /\ LoseDisk(i)
    \/ Found(i)
    \/ \E j \in Replicas : HearEmpty(i, j) \/ HearPartner(i, j) \/ HearLeader(i, j)

BoundedNext ==
    LET urgent == {i \in Replicas : MustSend(i) \/ MustWrite(i)}
    IN IF urgent # {} THEN \E i \in urgent : Flush(i) ELSE \E i \in Replicas : Step(i)

BoundedSpec == Init /\ [][BoundedNext]_vars
===========================================================================
