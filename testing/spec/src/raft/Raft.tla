------------------------------- MODULE Raft -------------------------------
(*
The protocol in little_raft/src, with joint consensus, writes in the background, and reads. Each
section names the file that it describes, and each step the function.

It differs from Figure 2 of the paper mainly in that the disk is slow. A replica changes its state in
memory, and keeps working while an earlier state is being written. Most messages wait for the next
write, but a leader's entries and the response to a heartbeat do not.

We leave out whatever only decides *when* something happens. Timers, leases, pre-votes, hints and
leadership transfers become the freedom to campaign or step down at any time, and `Progress::next`
the freedom to send any part of the log. A learner is a replica that is in no set of voters. Nothing
is ever compacted, so a snapshot is an Append that starts at the beginning of the log.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    Replicas,        \* Positive numbers.
    InitialMembers,  \* The first voters.
    Without          \* Rules to leave out, such as {"OneVote"}. Each breaks an invariant.

VARIABLES
    node,       \* What each replica has in memory.
    disk,       \* What survives a crash.
    writing,    \* The write in flight, and the messages that wait for it.
    net,        \* Every message that was ever sent. It may arrive any number of times, or never.
    won,        \* For the invariants: the term of each election that was won.
    committed   \* For the invariants: the longest log that was ever committed.

vars == <<node, disk, writing, net, won, committed>>

\* A condition that a search can switch off, to show that it is needed.
Follows(rule) == rule \notin Without
Rule(name, condition) == Follows(name) => condition

Min(a, b) == IF a < b THEN a ELSE b
Max(a, b) == IF a > b THEN a ELSE b
Largest(S) == CHOOSE x \in S : \A y \in S : y <= x
Prefix(log, k) == SubSeq(log, 1, k)
IsPrefix(a, b) == Len(a) <= Len(b) /\ a = Prefix(b, Len(a))
Common(a, b) == Largest({k \in 0..Min(Len(a), Len(b)) : Prefix(a, k) = Prefix(b, k)})

---------------------------------------------------------------------------
(* message.rs and log.rs *)

Nobody == 0
Noop == 0
Membership(voters, outgoing) == [voters |-> voters, outgoing |-> outgoing]
Unchanged == Membership({}, {})

Id(log, k) == [term |-> IF k = 0 THEN 0 ELSE log[k].term, index |-> k]
Last(log) == Id(log, Len(log))
Contains(log, id) == id.index <= Len(log) /\ Id(log, id.index) = id
IsBefore(a, b) == a.term < b.term \/ (a.term = b.term /\ a.index < b.index)

\* A membership is in effect as soon as it is in the log (§6).
MembershipIndex(log) == Largest({0} \cup {k \in 1..Len(log) : log[k].membership # Unchanged})
Members(log) ==
    IF MembershipIndex(log) = 0 THEN Membership(InitialMembers, {})
    ELSE log[MembershipIndex(log)].membership

\* `reached_by_quorum`. A leader that is being removed does not count either (thesis §4.2.2).
IsMajority(S, group) ==
    LET counted == IF Follows("OnlyVotersCount") THEN S \cap group ELSE S
    IN group = {} \/ 2 * Cardinality(counted) > Cardinality(group)
IsQuorum(S, log) ==
    /\ IsMajority(S, Members(log).voters)
    /\ Rule("JointQuorum", IsMajority(S, Members(log).outgoing))

\* `stamp` stands for `sent_at`. All that matters about that time is which reads had begun by then,
\* so we count those. Only a vote names its receiver, because anybody may use the other messages.
RequestVote(i, term, last) == [type |-> "request", from |-> i, term |-> term, last |-> last]
Vote(i, term, to) == [type |-> "vote", from |-> i, term |-> term, to |-> to]
AppendResponse(i, term, last, stamp) ==
    [type |-> "response", from |-> i, term |-> term, last |-> last, stamp |-> stamp]
AppendEntries(i, prev, last, commit, stamp) ==
    [type |-> "append", from |-> i, term |-> node[i].term, prev |-> Id(node[i].log, prev),
     entries |-> SubSeq(node[i].log, prev + 1, last), commit |-> commit, stamp |-> stamp]
Senders(messages) == {m.from : m \in messages}

---------------------------------------------------------------------------
(* raft.rs: memory and disk *)

Stored(n) == [term |-> n.term, vote |-> n.vote, log |-> n.log]
Started(stored, commit) ==
    [term |-> stored.term, vote |-> stored.vote, log |-> stored.log, role |-> "follower",
     commit |-> commit, reads |-> <<>>, queued |-> {}]

\* When no write is in flight, `writing` repeats the disk.
Idle(stored) == [stored |-> stored, messages |-> {}]

\* `Log::durable`: the entries that are on the disk, and that the write in flight leaves there.
Durable(i) == Min(Common(disk[i].log, node[i].log), Common(writing[i].stored.log, node[i].log))

Init ==
    /\ disk = [i \in Replicas |-> [term |-> 0, vote |-> Nobody, log |-> <<>>]]
    /\ node = [i \in Replicas |-> Started(disk[i], 0)]
    /\ writing = [i \in Replicas |-> Idle(disk[i])]
    /\ net = {}
    /\ won = <<>>
    /\ committed = <<>>

Become(i, n) == node' = [node EXCEPT ![i] = n] /\ UNCHANGED <<disk, writing, net, won, committed>>

\* `before_persist`: these messages leave right away.
Send(messages) == net' = net \cup messages /\ UNCHANGED <<node, disk, writing, won, committed>>

\* `after_persist`: the message waits until the new state is durable.
BecomeAndQueue(i, n, m, rule) ==
    IF Follows(rule)
    THEN Become(i, [n EXCEPT !.queued = @ \cup ({m} \ net)])
    ELSE /\ node' = [node EXCEPT ![i] = n]
         /\ net' = net \cup {m}
         /\ UNCHANGED <<disk, writing, won, committed>>

\* `take_update`
BeginWrite(i) ==
    /\ writing[i] = Idle(disk[i])
    /\ writing' = [writing EXCEPT ![i] = [stored |-> Stored(node[i]), messages |-> node[i].queued]]
    /\ node' = [node EXCEPT ![i].queued = {}]
    /\ UNCHANGED <<disk, net, won, committed>>

\* `persisted`
EndWrite(i) ==
    /\ disk' = [disk EXCEPT ![i] = writing[i].stored]
    /\ net' = net \cup writing[i].messages
    /\ writing' = [writing EXCEPT ![i].messages = {}]
    /\ UNCHANGED <<node, won, committed>>

\* `next_to_apply` and `take_restore`: the state machine may reflect the first k entries.
\* During a slow write, log_writer.rs keeps the commit index of the core at Durable(i) or below.
MayApply(i, k) == k <= node[i].commit /\ Rule("ApplyDurable", k <= Durable(i))

\* `load`, after a crash. The commit index comes from a snapshot, or from a state machine on disk.
Restart(i, commit) ==
    /\ MayApply(i, commit)
    /\ node' = [node EXCEPT ![i] = Started(disk[i], commit)]
    /\ writing' = [writing EXCEPT ![i] = Idle(disk[i])]
    /\ UNCHANGED <<disk, net, won, committed>>

---------------------------------------------------------------------------
(* election.rs *)

\* `enter_term`
EnterTerm(i, term) ==
    /\ term > node[i].term
    /\ Become(i, [node[i] EXCEPT !.term = term, !.vote = Nobody, !.role = "follower"])

\* `follow`. The vote stays.
StepDown(i) == Become(i, [node[i] EXCEPT !.role = "follower"])

\* `campaign` (§5.2)
Campaign(i) ==
    LET n == [node[i] EXCEPT !.term = @ + 1, !.vote = i, !.role = "candidate"]
    IN BecomeAndQueue(i, n, RequestVote(i, n.term, Last(n.log)), "RequestAfterWrite")

\* `on_request_vote` (§5.4.1)
Grant(i, m) ==
    LET n == node[i]
    IN /\ m.type = "request" /\ m.from # i /\ m.term = n.term
       /\ Rule("OneVote", n.vote \in {Nobody, m.from})
       /\ Rule("UpToDate", ~IsBefore(m.last, Last(n.log)))
       /\ BecomeAndQueue(i, [n EXCEPT !.vote = m.from], Vote(i, n.term, m.from), "VoteAfterWrite")

Extended(n, value, membership) ==
    [n EXCEPT !.log = Append(@, [term |-> n.term, value |-> value, membership |-> membership])]

\* `on_vote`, when it wins. Here and below, `heard` is the part of `net` that has reached this
\* replica. The code sums it up in `votes` and in `Progress`.
Win(i, heard) ==
    LET n == node[i]
        votes == {m \in heard : /\ m.type = "vote"
                                /\ Rule("VotesForUs", m.to = i)
                                /\ Rule("VotesOfThisTerm", m.term = n.term)}
        own == IF Rule("OwnVoteDurable", disk[i].term = n.term /\ disk[i].vote = i) THEN {i} ELSE {}
    IN /\ n.role = "candidate"
       /\ IsQuorum(own \cup Senders(votes), n.log)
       /\ node' = [node EXCEPT ![i] = Extended([n EXCEPT !.role = "leader"], Noop, Members(n.log))]
       /\ won' = Append(won, n.term)
       /\ UNCHANGED <<disk, writing, net, committed>>

---------------------------------------------------------------------------
(* replication.rs *)

Leads(i) == node[i].role = "leader"

\* `propose`
Propose(i, value) == Leads(i) /\ Become(i, Extended(node[i], value, Unchanged))

\* `send_appends`. The entries need not be durable on the leader (thesis §10.2.1).
Replicate(i, prev, last, commit, stamp) ==
    /\ Leads(i) /\ prev <= last /\ last <= Len(node[i].log)
    /\ commit <= node[i].commit /\ stamp <= Len(node[i].reads)
    /\ Send({AppendEntries(i, prev, last, commit, stamp)})

IsFromLeader(i, m) ==
    /\ m.type = "append" /\ m.from # i /\ m.term <= node[i].term
    /\ Rule("IgnoreOldLeaders", m.term = node[i].term)

\* `on_append` and `install` (§5.3). A rejection names the end of our own log.
Accept(i, m) ==
    LET n == [node[i] EXCEPT !.role = "follower"]
        theirs == Prefix(n.log, m.prev.index) \o m.entries
        log == IF Follows("KeepLaterEntries") /\ IsPrefix(theirs, n.log) THEN n.log ELSE theirs
        compared == IF Follows("CommitOnlyCompared") THEN Len(theirs) ELSE Len(log)
        commit == Max(n.commit, Min(m.commit, compared))
        Respond(new, last) ==
            BecomeAndQueue(i, new, AppendResponse(i, m.term, last, m.stamp), "RespondAfterWrite")
    IN /\ IsFromLeader(i, m)
       /\ IF m.prev.index <= Len(n.log) /\ Rule("PrevMatches", Contains(n.log, m.prev))
          THEN Respond([n EXCEPT !.log = log, !.commit = commit], Last(theirs))
          ELSE Respond(n, Last(n.log))

\* A follower answers with a position that is already durable. The core never does, but
\* little_raft_cluster does during a slow write (log_writer.rs), and while it holds entries back.
RespondEarly(i, m, k) ==
    /\ IsFromLeader(i, m) /\ k <= Len(node[i].log)
    /\ Rule("EarlyOnlyDurable", k <= Durable(i))
    /\ Send({AppendResponse(i, m.term, Id(node[i].log, k), m.stamp)})

Responses(i, heard) ==
    {m \in heard : m.type = "response" /\ Rule("ResponsesOfThisTerm", m.term = node[i].term)}

\* `on_append_response` and `advance_commit` (§5.4.2). Even a rejection counts if we have its entry.
Commit(i, k, heard) ==
    LET n == node[i]
        acks == {m \in Responses(i, heard) : m.last.index >= k /\ Rule("LastMatches", Contains(n.log, m.last))}
        own == IF Rule("OwnEntryDurable", k <= Durable(i)) THEN {i} ELSE {}
    IN /\ Leads(i) /\ n.commit < k /\ k <= Len(n.log)
       /\ Rule("CommitOwnTerm", n.log[k].term = n.term)
       /\ IsQuorum(own \cup Senders(acks), n.log)
       /\ node' = [node EXCEPT ![i].commit = k]
       /\ committed' = IF IsPrefix(committed, Prefix(n.log, k)) THEN Prefix(n.log, k) ELSE committed
       /\ UNCHANGED <<disk, writing, net, won>>

\* `read_index` (thesis §6.4). `mustSee` is only there for the invariant.
BeginRead(i) ==
    Become(i, [node[i] EXCEPT !.reads = Append(@, [commit |-> node[i].commit, mustSee |-> Len(committed)])])

\* `read_state`: read number r may be answered from a state machine that reflects k entries.
MayAnswer(i, r, k, heard) ==
    LET n == node[i]
        confirmations == {m \in Responses(i, heard) : Rule("ConfirmAfterRead", m.stamp >= r)}
    IN /\ Leads(i) /\ MayApply(i, k)
       /\ Rule("ReadAfterApply", k >= n.reads[r].commit)
       /\ Rule("ReadOwnTerm", Id(n.log, k).term = n.term)
       /\ IsQuorum({i} \cup Senders(confirmations), n.log)

\* What `ConflictWithLeader` promises. IDs grow along a log, so this entry can never be committed.
IsLost(id) == IsBefore(id, Last(committed)) /\ ~Contains(committed, id)

---------------------------------------------------------------------------
(* members.rs *)

\* The first entry of a term repeats the membership, so a new leader has to commit that first.
MayChange(i) == Leads(i) /\ Rule("CommitBeforeChange", MembershipIndex(node[i].log) <= node[i].commit)

\* `request` (§6)
BeginChange(i, voters) ==
    LET current == Members(node[i].log)
    IN /\ MayChange(i) /\ current.outgoing = {} /\ voters # {}
       /\ Become(i, Extended(node[i], Noop, Membership(voters, current.voters)))

\* `complete_membership_change`
EndChange(i) ==
    LET current == Members(node[i].log)
    IN /\ MayChange(i) /\ current.outgoing # {}
       /\ Become(i, Extended(node[i], Noop, Membership(current.voters, {})))

---------------------------------------------------------------------------
(* The whole protocol. Bounded.tla picks a finite part of it. *)

Next ==
    \E i \in Replicas :
        \/ BeginWrite(i) \/ EndWrite(i) \/ StepDown(i) \/ Campaign(i) \/ BeginRead(i) \/ EndChange(i)
        \/ \E k \in Nat : Restart(i, k) \/ EnterTerm(i, k) \/ Propose(i, k)
        \/ \E prev, last, commit, stamp \in Nat : Replicate(i, prev, last, commit, stamp)
        \/ \E m \in net : Grant(i, m) \/ Accept(i, m) \/ \E k \in Nat : RespondEarly(i, m, k)
        \/ \E heard \in SUBSET net : Win(i, heard) \/ \E k \in Nat : Commit(i, k, heard)
        \/ \E voters \in SUBSET Replicas : BeginChange(i, voters)

Spec == Init /\ [][Next]_vars

\* The first four invariants are from Figure 3. Not even the same replica may win a term twice.
ElectionSafety == \A a, b \in 1..Len(won) : won[a] = won[b] => a = b

LogMatching ==
    \A i, j \in Replicas : \A k \in 1..Len(node[i].log) :
        Contains(node[j].log, Id(node[i].log, k)) => k <= Common(node[i].log, node[j].log)

LeaderCompleteness ==
    \A i \in Replicas : Leads(i) /\ node[i].term >= Last(committed).term => IsPrefix(committed, node[i].log)

StateMachineSafety == \A i \in Replicas : node[i].commit <= Common(node[i].log, committed)

\* A state machine that survives a crash is never ahead of the log.
AppliedIsOnDisk ==
    \A i \in Replicas : \A k \in 0..node[i].commit : MayApply(i, k) => k <= Common(disk[i].log, committed)

\* A read sees everything that was committed when it began.
ReadsAreFresh ==
    \A i \in Replicas : \A r \in 1..Len(node[i].reads), k \in 0..node[i].commit :
        MayAnswer(i, r, k, net) => k >= node[i].reads[r].mustSee
===========================================================================
