------------------------------- MODULE Raft -------------------------------
(*
The protocol in little_raft/src, with joint consensus, writes in the background, reads, and lost
disks. Each section names the file that it describes, and each step the function.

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
    forgotten,  \* The votes in `net` whose voter has lost its data since. See Expired.
    won,        \* For the invariants: the term of each election that was won.
    committed   \* For the invariants: the longest log that was ever committed.

vars == <<node, disk, writing, net, forgotten, won, committed>>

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
NoEntry == Last(<<>>)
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

\* A replica that has lost its data first asks for a floor, and then catches up with it. The section
\* on members.rs has the steps.
Done == [phase |-> "done", awaited |-> {}, barrier |-> NoEntry, floor |-> NoEntry]
Asking(awaited) == [Done EXCEPT !.phase = "asking", !.awaited = awaited]
CatchingUp(floor) == [Done EXCEPT !.phase = "catching up", !.floor = floor]
IsAsking(n) == n.recovery.phase = "asking"
Settled(n) == IF IsBefore(Last(n.log), n.recovery.floor) THEN n ELSE [n EXCEPT !.recovery = Done]

\* Until its recovery is done, a replica stores no term, so a restart begins the recovery again.
Blank == [term |-> 0, vote |-> Nobody, log |-> <<>>, lost |-> FALSE]
Stored(n) ==
    IF n.recovery = Done THEN [term |-> n.term, vote |-> n.vote, log |-> n.log, lost |-> FALSE]
    ELSE [Blank EXCEPT !.log = n.log, !.lost = TRUE]

\* `losses` is only there for the bounds of a search.
Started(i, stored, commit, losses) ==
    [term |-> stored.term, vote |-> stored.vote, log |-> stored.log, role |-> "follower",
     commit |-> commit, reads |-> <<>>, queued |-> {}, losses |-> losses,
     recovery |-> IF stored.lost THEN Asking(InitialMembers \ {i}) ELSE Done]

\* When no write is in flight, `writing` repeats the disk.
Idle(stored) == [stored |-> stored, messages |-> {}]

\* `Log::durable`: the entries that are on the disk, and that the write in flight leaves there.
Durable(i) == Min(Common(disk[i].log, node[i].log), Common(writing[i].stored.log, node[i].log))

\* We begin once all replicas know that the cluster is new.
Init ==
    /\ disk = [i \in Replicas |-> Blank]
    /\ node = [i \in Replicas |-> Started(i, Blank, 0, 0)]
    /\ writing = [i \in Replicas |-> Idle(disk[i])]
    /\ net = {}
    /\ forgotten = {}
    /\ won = <<>>
    /\ committed = <<>>

Become(i, n) ==
    node' = [node EXCEPT ![i] = n] /\ UNCHANGED <<disk, writing, net, forgotten, won, committed>>

\* `before_persist`: these messages leave right away.
Send(messages) ==
    net' = net \cup messages /\ UNCHANGED <<node, disk, writing, forgotten, won, committed>>

\* `after_persist`: the message waits until the new state is durable. The network loses `dropped`.
QueueAndDrop(i, n, m, rule, dropped) ==
    LET waiting == IF Follows(rule) THEN {m} \ (net \ forgotten) ELSE {}
        sent == IF Follows(rule) THEN {} ELSE {m}
    IN /\ node' = [node EXCEPT ![i] = [n EXCEPT !.queued = @ \cup waiting]]
       /\ net' = (net \ dropped) \cup sent
       /\ forgotten' = forgotten \ dropped
       /\ UNCHANGED <<disk, writing, won, committed>>
BecomeAndQueue(i, n, m, rule) == QueueAndDrop(i, n, m, rule, {})

\* `take_update`
BeginWrite(i) ==
    /\ writing[i] = Idle(disk[i])
    /\ writing' = [writing EXCEPT ![i] = [stored |-> Stored(node[i]), messages |-> node[i].queued]]
    /\ node' = [node EXCEPT ![i].queued = {}]
    /\ UNCHANGED <<disk, net, forgotten, won, committed>>

\* `persisted`
EndWrite(i) ==
    /\ disk' = [disk EXCEPT ![i] = writing[i].stored]
    /\ net' = net \cup writing[i].messages
    /\ forgotten' = forgotten \ writing[i].messages
    /\ writing' = [writing EXCEPT ![i].messages = {}]
    /\ UNCHANGED <<node, won, committed>>

\* `next_to_apply` and `take_restore`: the state machine may reflect the first k entries.
\* During a slow write, log_writer.rs keeps the commit index of the core at Durable(i) or below.
MayApply(i, k) == k <= node[i].commit /\ Rule("ApplyDurable", k <= Durable(i))

\* `load`
Start(i, stored, commit, losses) ==
    LET votes == {m \in net : m.type = "vote" /\ m.from = i}
    IN /\ node' = [node EXCEPT ![i] = Started(i, stored, commit, losses)]
       /\ disk' = [disk EXCEPT ![i] = stored]
       /\ writing' = [writing EXCEPT ![i] = Idle(stored)]
       /\ forgotten' = IF stored.lost THEN forgotten \cup votes ELSE forgotten
       /\ UNCHANGED <<net, won, committed>>

\* After a crash. The commit index comes from a snapshot, or from a state machine on disk.
Restart(i, commit) ==
    LET n == node[i]
        stored == IF ~Follows("LostUntilFloor") /\ n.recovery.phase = "catching up"
                  THEN [disk[i] EXCEPT !.term = n.term, !.vote = n.vote, !.lost = FALSE]
                  ELSE disk[i]
    IN MayApply(i, commit) /\ Start(i, stored, commit, n.losses)

---------------------------------------------------------------------------
(* election.rs *)

\* `enter_term`
EnterTerm(i, term) ==
    /\ term > node[i].term
    /\ Become(i, [node[i] EXCEPT !.term = term, !.vote = Nobody, !.role = "follower"])

\* `follow`. The vote stays.
StepDown(i) == Become(i, [node[i] EXCEPT !.role = "follower"])

\* An assumption about the network, which the code cannot check. If a vote exists before its campaign
\* begins, the candidate has asked for it before a loss of its data. We assume that such a vote never
\* arrives if the voter has lost its data too. README.md tells what would happen otherwise.
Expired(i, term) ==
    IF Follows("ForgottenVotesExpire") THEN {m \in forgotten : m.to = i /\ m.term = term} ELSE {}

\* `campaign` (§5.2)
Campaign(i) ==
    LET n == [node[i] EXCEPT !.term = @ + 1, !.vote = i, !.role = "candidate"]
        request == RequestVote(i, n.term, Last(n.log))
    IN /\ ~IsAsking(n)
       /\ QueueAndDrop(i, n, request, "RequestAfterWrite", Expired(i, n.term))

\* `on_request_vote` (§5.4.1)
Grant(i, m) ==
    LET n == node[i]
    IN /\ m.type = "request" /\ m.from # i /\ m.term = n.term /\ ~IsAsking(n)
       /\ Rule("VoteAboveFloor", ~IsBefore(m.last, n.recovery.floor))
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
        \* A recovering replica stores no vote, so it has no write to wait for.
        isWritten == disk[i].term = n.term /\ disk[i].vote = i
        own == IF Rule("OwnVoteDurable", isWritten \/ n.recovery # Done) THEN {i} ELSE {}
    IN /\ n.role = "candidate"
       /\ Rule("WinAboveFloor", n.recovery = Done)
       /\ IsQuorum(own \cup Senders(votes), n.log)
       /\ node' = [node EXCEPT ![i] = Extended([n EXCEPT !.role = "leader"], Noop, Members(n.log))]
       /\ won' = Append(won, n.term)
       /\ UNCHANGED <<disk, writing, net, forgotten, committed>>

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
    /\ m.type = "append" /\ m.from # i /\ m.term <= node[i].term /\ ~IsAsking(node[i])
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
          THEN Respond(Settled([n EXCEPT !.log = log, !.commit = commit]), Last(theirs))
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
       /\ UNCHANGED <<disk, writing, net, forgotten, won>>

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
(*
members.rs, after §4.3 of "Viewstamped Replication Revisited"

A replica that has lost its data takes no part until it has a floor: an entry that covers all that
it may have acknowledged. A nonce ties each answer to the start that has asked for it, and a replica
does nothing else while it asks. So a question and its answer are one step here, without messages.
*)

\* What the cluster has to survive: at most half of any current set of voters is lost at a time.
\* The same goes for the initial members, because they could found the cluster again.
MayLoseDisk(i) ==
    LET lost == {j \in Replicas : j = i \/ disk[j].lost}
        Survives(group) == 2 * Cardinality(lost \cap group) <= Cardinality(group)
        current == {log \in {node[j].log : j \in Replicas} : IsPrefix(committed, log)}
    IN /\ \A log \in current \cup {committed} :
              Survives(Members(log).voters) /\ Survives(Members(log).outgoing)
       /\ Rule("InitialMembersSurvive", Survives(InitialMembers))

\* `begin_recovery`
LoseDisk(i) ==
    MayLoseDisk(i) /\ Start(i, [Blank EXCEPT !.lost = Follows("Recover")], 0, node[i].losses + 1)

Hearing(i, j) == [node[i] EXCEPT !.term = Max(@, node[j].term)]

\* `resume`. The replica may have voted in this term before.
Resumed(i, n, floor) ==
    LET vote == IF Follows("SpendVote") THEN i ELSE Nobody
    IN Settled([n EXCEPT !.vote = vote, !.recovery = CatchingUp(floor)])

\* `await_floor`, when the other replica has no entries either.
HearEmpty(i, j) ==
    /\ j \in node[i].recovery.awaited /\ node[j].log = <<>>
    /\ Become(i, [Hearing(i, j) EXCEPT !.recovery.awaited = @ \ {j}])

\* `ask_for_floor`. A replica without a `Storage` does not follow AwaitAll, since it could otherwise
\* not start before all the others have.
Found(i) ==
    LET n == node[i]
    IN /\ IsAsking(n) /\ i \in InitialMembers /\ n.log = <<>>
       /\ 2 * Cardinality(n.recovery.awaited) < Cardinality(InitialMembers)
       /\ Rule("AwaitAll", n.recovery.awaited = {})
       /\ Become(i, Resumed(i, n, NoEntry))

\* `on_recover`, between two voters. Nothing is committed without j, so its log is the floor.
HearPartner(i, j) ==
    LET members == Members(node[j].log)
        all == members.voters \cup members.outgoing
    IN /\ IsAsking(node[i]) /\ node[j].recovery = Done /\ node[j].log # <<>>
       /\ i \in all /\ all \subseteq {i, j}
       /\ Rule("PartnerInEveryQuorum",
               j \in members.voters /\ (members.outgoing = {} \/ j \in members.outgoing))
       /\ Become(i, Resumed(i, Hearing(i, j), Last(node[j].log)))

\* `on_recover`, when leader i first hears from j. It appends an entry that j cannot have seen.
AppendBarrier(i, j) ==
    LET n == Extended(node[i], Noop, Unchanged)
    IN /\ Leads(i) /\ IsAsking(node[j]) /\ node[j].recovery.barrier = NoEntry
       /\ node' = [node EXCEPT ![i] = n, ![j].recovery.barrier = Last(n.log)]
       /\ UNCHANGED <<disk, writing, net, forgotten, won, committed>>

\* `on_recover`, once leader j has committed the barrier. Every quorum now has a member with that
\* entry, so a vote that i has forgotten elects nobody who lacks it.
HearLeader(i, j) ==
    LET barrier == node[i].recovery.barrier
    IN /\ barrier # NoEntry /\ Leads(j) /\ node[j].term = barrier.term
       /\ Rule("BarrierCommitted", barrier.index <= node[j].commit)
       /\ Become(i, Resumed(i, Hearing(i, j), barrier))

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
        \/ LoseDisk(i) \/ Found(i)
        \/ \E j \in Replicas : HearEmpty(i, j) \/ HearPartner(i, j) \/ AppendBarrier(i, j) \/ HearLeader(i, j)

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
