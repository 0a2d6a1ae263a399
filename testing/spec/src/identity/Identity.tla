----------------------------- MODULE Identity -----------------------------
(*
Raft assumes that a replica is one disk that never forgets. Operators lose disks, copy them, and
start them at other addresses. This is what the node adds to Raft so that the assumption still holds:

  * A data directory has a random ID, and a replica ID is a directory ID together with an address.
    So an empty disk, or a copy at another address, is a stranger until `add` makes it a member.

  * When a quorum has new addresses, nobody can commit that `add`. `bootstrap --in-place` then founds
    a new cluster on the log that is already there. This is an election among directories: the
    founder invites the members, and each of them votes by leaving the old cluster for good.

Raft itself is as coarse as it can be here. An election is one step, a follower gets the leader's
whole log in one step, and an entry is committed as soon as a quorum has it. There is no step for a
crash or a partition, because a node that is down is one that takes no steps for a while.

A real founder first checks that it is needed, that it can succeed, and that nobody else is trying.
We leave that out, and let it found a cluster at any time and with any list, which shows that safety
does not depend on those checks. A node whose answer is out of date is like one that is not listed.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    NodeCount,
    FirstVoters,            \* The nodes that the first `bootstrap` lists. The others start out empty.
    Founders,               \* The nodes that may be asked to bootstrap, in place or not.
    Carried, Copied, Lost,  \* The nodes to whose disks this may happen.
    Bootstraps, Foundings, Elections, Writes, Changes,  \* How often each of these may happen.
    Without                 \* Rules to leave out, such as {"SameLogEnd"}. Each breaks an invariant.

VARIABLES
    disk,       \* The disk at each address that has one.
    origin,     \* How each cluster came about. Cluster IDs count from 1.
    committed,  \* For the invariants: the longest logs that each cluster has committed.
    ranOn,      \* For the invariants: the replicas that have run since their directory was copied.
    left        \* How often each kind of step may still happen.

vars == <<disk, origin, committed, ranOn, left>>

Follows(rule) == rule \notin Without
Max(S) == CHOOSE x \in S : \A y \in S : y <= x
IsPrefix(s, t) == Len(s) <= Len(t) /\ s = SubSeq(t, 1, Len(s))
Spend(kind) == left[kind] > 0 /\ left' = [left EXCEPT ![kind] = @ - 1]

---------------------------------------------------------------------------
(* Addresses, disks and logs *)

Nodes == 1..NodeCount
NoCluster == 0

\* Each node has two addresses, "here" and "there".
Address(n, place) == [node |-> n, place |-> place]
Other(a) == Address(a.node, IF a.place = "here" THEN "there" ELSE "here")
Running == DOMAIN disk

\* A node loses at most one disk, so a flag is enough to tell its disks apart. A directory gets a new
\* ID when a cluster that is founded in place takes it over.
Directory(isSecond, takenOverBy) == [isSecond |-> isSecond, takenOverBy |-> takenOverBy]

EmptyDisk(isSecond) ==
    [directory |-> Directory(isSecond, NoCluster), cluster |-> NoCluster, term |-> 0,
     leads |-> FALSE, log |-> <<>>]
IsSecond(a) == disk[a].directory.isSecond

ID(a) ==
    [address   |-> IF Follows("AddressInID") THEN a ELSE Address(a.node, "here"),
     directory |-> [disk[a].directory EXCEPT !.isSecond = @ /\ Follows("NewDirectoryID")]]
IDs(addresses) == {ID(a) : a \in addresses}

Talks(a, b) ==
    IF Follows("SameCluster") THEN disk[a].cluster = disk[b].cluster ELSE disk[b].cluster # NoCluster

\* Every entry has a membership. `outgoing` has the previous voters during a joint change.
Membership(voters, outgoing, learners) ==
    [voters |-> voters, outgoing |-> outgoing, learners |-> learners]
AllVoters(m) == m.voters \cup m.outgoing
Members(m) == AllVoters(m) \cup m.learners
IsMajority(S, group) == 2 * Cardinality(S \cap group) > Cardinality(group)
IsQuorum(S, m) == IsMajority(S, m.voters) /\ (m.outgoing = {} \/ IsMajority(S, m.outgoing))

Log(a) == disk[a].log
Latest(a) == IF Log(a) = <<>> THEN Membership({}, {}, {}) ELSE Log(a)[Len(Log(a))].membership
TermAt(log, k) == IF k = 0 THEN 0 ELSE log[k].term
Matches(log, other, k) == k <= Len(log) /\ TermAt(log, k) = TermAt(other, k)

End(a) == [term |-> TermAt(Log(a), Len(Log(a))), index |-> Len(Log(a))]

\* Raft's rule for granting a vote: the log at `a` is no more up to date than the one at `b`.
IsNoNewer(a, b) ==
    End(a).term < End(b).term \/ (End(a).term = End(b).term /\ End(a).index <= End(b).index)

\* Everybody who has a role in any membership of a log.
Ever(Role(_), a) == UNION {Role(Log(a)[k].membership) : k \in 1..Len(Log(a))}

\* The author stands for the content, so that the entries of two leaders always differ.
Appended(d, author, m) ==
    [d EXCEPT !.log = Append(@, [term |-> d.term, author |-> author, membership |-> m])]

Becomes(a, d) == disk' = [b \in Running \cup {a} |-> IF b = a THEN d ELSE disk[b]]

---------------------------------------------------------------------------
(* Raft *)

\* A former voter may campaign too, because it may not know that its removal is committed.
Elect(candidate, voters) ==
    /\ Spend("elections")
    /\ candidate \in voters /\ ID(candidate) \in Ever(AllVoters, candidate)
    /\ \A a \in voters \ {candidate} :
          Talks(candidate, a) /\ ID(a) \in AllVoters(Latest(candidate)) /\ IsNoNewer(a, candidate)
    /\ IsQuorum(IDs(voters), Latest(candidate))
    /\ LET term == 1 + Max({disk[a].term : a \in voters})
           Voted(a) == [disk[a] EXCEPT !.term = term, !.leads = (a = candidate)]
       IN disk' = [a \in Running |-> IF a = candidate THEN Appended(Voted(a), a, Latest(a))
                                     ELSE IF a \in voters THEN Voted(a) ELSE disk[a]]
    /\ UNCHANGED origin

Propose(leader, m) == Becomes(leader, Appended(disk[leader], leader, m)) /\ UNCHANGED origin

Write(leader) == disk[leader].leads /\ Propose(leader, Latest(leader)) /\ Spend("writes")

\* Like a real follower, this one only compares terms and indices. If two different entries ever
\* share both, it keeps the wrong one, and the invariants notice.
Replicate(leader, follower) ==
    /\ disk[leader].leads
    /\ follower # leader /\ Talks(leader, follower) /\ ID(follower) \in Members(Latest(leader))
    /\ disk[follower].term <= disk[leader].term
    /\ LET new == Log(leader)
           old == Log(follower)
           common == Max({k \in 0..Len(new) : Matches(old, new, k)})
           log == IF common = Len(new) THEN old
                  ELSE SubSeq(old, 1, common) \o SubSeq(new, common + 1, Len(new))
       IN Becomes(follower,
                  [disk[follower] EXCEPT !.term = disk[leader].term, !.leads = FALSE, !.log = log])
    /\ UNCHANGED <<origin, left>>

---------------------------------------------------------------------------
(* Membership changes. A leader never removes itself. *)

IsSettled(leader) ==
    /\ disk[leader].leads
    /\ \E c \in committed : c.cluster = disk[leader].cluster /\ IsPrefix(Log(leader), c.log)

MayChange(leader, n) ==
    /\ IsSettled(leader) /\ Latest(leader).outgoing = {}
    /\ ID(leader) \in Latest(leader).voters /\ n # leader.node

Change(leader, voters, learners) ==
    LET previous == Latest(leader).voters
    IN Propose(leader, Membership(voters, IF voters = previous THEN {} ELSE previous, learners))

WithoutNode(S, n) == {r \in S : r.address.node # n}

Replace(leader, n, newcomers) ==
    /\ MayChange(leader, n)
    /\ Change(leader, WithoutNode(Latest(leader).voters, n),
                      WithoutNode(Latest(leader).learners, n) \cup newcomers)
    /\ Spend("changes")

\* `add` makes a stranger a learner, and takes out the member that had its node ID. It is all the
\* same whether the stranger is empty, has been carried here, or is a copy of any age.
Add(leader, newcomer) ==
    ID(newcomer) \notin Members(Latest(leader)) /\ Replace(leader, newcomer.node, {ID(newcomer)})

Remove(leader, n) ==
    (\E r \in Members(Latest(leader)) : r.address.node = n) /\ Replace(leader, n, {})

Promote(leader, learner) ==
    /\ MayChange(leader, learner.node)
    /\ ID(learner) \in Latest(leader).learners
    /\ Follows("CatchUpFirst") => Log(learner) = Log(leader)
    /\ Change(leader, Latest(leader).voters \cup {ID(learner)},
                      Latest(leader).learners \ {ID(learner)})
    /\ UNCHANGED left

EndChange(leader) ==
    /\ IsSettled(leader) /\ Latest(leader).outgoing # {}
    /\ Propose(leader, [Latest(leader) EXCEPT !.outgoing = {}])
    /\ UNCHANGED left

---------------------------------------------------------------------------
(* Founding a cluster *)

\* A list is a set of addresses, at most one for each node.
Lists(founder) ==
    {list \in SUBSET Running : founder \in list /\ \A a \in list : Other(a) \notin list}

Origin(predecessor, invited, vacated) ==
    [predecessor |-> predecessor, invited |-> invited, vacated |-> vacated]

\* A founder writes the first entry, but it still has to be elected like anybody else.
Bootstrap(founder, list) ==
    /\ Spend("bootstraps")
    /\ disk[founder].cluster = NoCluster
    /\ {a.node : a \in list} = FirstVoters /\ \A a \in list : ~IsSecond(a)
    /\ Becomes(founder, Appended([disk[founder] EXCEPT !.cluster = Len(origin) + 1, !.term = 1],
                                 founder, Membership(IDs(list), {}, {})))
    /\ origin' = Append(origin, Origin(NoCluster, {}, {}))

Join(newcomer, member) ==
    /\ disk[newcomer].cluster = NoCluster
    /\ ID(newcomer) \in Members(Latest(member))
    /\ Becomes(newcomer, [disk[newcomer] EXCEPT !.cluster = disk[member].cluster])
    /\ UNCHANGED <<origin, left>>

HasDirectoryOf(a, r) == a.node = r.address.node /\ disk[a].directory = r.directory

\* The disk at an address, once a cluster has taken it over. Its new ID is in no membership of its
\* log, so it cannot campaign until it has the founder's entry.
TakenOver(a, cluster) ==
    [disk[a] EXCEPT !.cluster = cluster, !.leads = FALSE,
                    !.directory.takenOverBy = IF Follows("RenewDirectoryID") THEN cluster ELSE @]
NewID(a, cluster) == [address |-> a, directory |-> TakenOver(a, cluster).directory]

\* The real node needs no list of invitations, because it hashes the end of the log into the new ID.
Invitation(a) == [replica |-> ID(a), end |-> End(a)]

\* The listed node that takes the seat of a member, as a set of at most one.
Heirs(r, founder, list) ==
    {a \in list : /\ IF Follows("KeepDirectories") THEN HasDirectoryOf(a, r)
                                                   ELSE a.node = r.address.node
                  /\ Follows("CompareLogs") => IsNoNewer(a, founder)}

\* The founder keeps its latest membership, and only changes the IDs. So a quorum of the new voters
\* is a quorum of the old directories. A seat without an heir stays vacant, under its old ID.
FoundInPlace(founder, list) ==
    LET old == Latest(founder)
        predecessor == disk[founder].cluster
        isRetry == ~Follows("OneFounder") /\ origin[Len(origin)].predecessor = predecessor
        cluster == IF isRetry THEN Len(origin) ELSE Len(origin) + 1
        Seat(r) == IF Heirs(r, founder, list) # {}
                   THEN {NewID(a, cluster) : a \in Heirs(r, founder, list)}
                   ELSE IF Follows("KeepVacantSeats") THEN {r} ELSE {}
        Renamed(replicas) == UNION {Seat(r) : r \in replicas}
        \* If a change was interrupted, a node without a vote may have the only log that can win.
        \* It leads as an outgoing voter.
        isVoter == \E r \in AllVoters(old) : HasDirectoryOf(founder, r)
        outgoing == IF isVoter THEN Renamed(old.outgoing) ELSE {NewID(founder, cluster)}
        new == Membership(Renamed(old.voters), outgoing, Renamed(old.learners))
        term == disk[founder].term + 1
        d == IF ~Follows("FinishFounding") THEN [disk[founder] EXCEPT !.leads = FALSE]
             ELSE IF Follows("NewClusterID") THEN TakenOver(founder, cluster)
             ELSE [TakenOver(founder, cluster) EXCEPT !.cluster = predecessor]
        invited == {Invitation(a) : a \in UNION {Heirs(r, founder, list) : r \in Members(old)}}
        moved == {r \in AllVoters(old) : Other(r.address) \in Heirs(r, founder, list)}
    IN /\ Spend("foundings")
       /\ \E r \in Ever(Members, founder) : HasDirectoryOf(founder, r)
       /\ isVoter \/ old.outgoing = {}
       /\ Becomes(founder, Appended([d EXCEPT !.term = term], founder, new))
       /\ origin' = IF isRetry THEN [origin EXCEPT ![cluster].invited = @ \cup invited]
                    ELSE Append(origin, Origin(predecessor, invited,
                                               origin[predecessor].vacated \cup moved))

\* The vote. Once a quorum has adopted the new cluster, its founder had every committed entry, and
\* too few directories are left for the old cluster to commit, or for another attempt to succeed.
Adopt(newcomer, member) ==
    LET cluster == disk[member].cluster
    IN /\ cluster \notin {NoCluster, disk[newcomer].cluster}
       /\ NewID(newcomer, cluster) \in Members(Latest(member))
       /\ \E invitation \in origin[cluster].invited :
             /\ invitation.replica = ID(newcomer)
             /\ Follows("SameLogEnd") => invitation.end = End(newcomer)
       /\ Follows("DirectPredecessor")
             => disk[newcomer].cluster \in {NoCluster, origin[cluster].predecessor}
       /\ Becomes(newcomer, TakenOver(newcomer, cluster))
       /\ UNCHANGED <<origin, left>>

---------------------------------------------------------------------------
(* What happens to disks *)

Restarted(a) == [disk[a] EXCEPT !.leads = FALSE]

\* Starting a node with a wrong list is the same as this, and so is undoing the mistake.
Carry(a) ==
    /\ a.node \in Carried /\ Other(a) \notin Running /\ origin # <<>>
    /\ disk' = [b \in (Running \ {a}) \cup {Other(a)} |->
                  IF b = Other(a) THEN Restarted(a) ELSE disk[b]]
    /\ UNCHANGED <<origin, left>>

\* From now on, both machines may run. We assume that neither copy ever takes the other's address.
Copy(a) ==
    /\ a.node \in Copied /\ Log(a) # <<>>
    /\ Follows("NoRollback") => Other(a) \notin Running
    /\ Becomes(Other(a), Restarted(a))
    /\ UNCHANGED <<origin, left>>

Lose(a) ==
    /\ a.node \in Lost /\ disk[a].cluster # NoCluster
    /\ \A b \in Running : b.node = a.node => ~IsSecond(b)
    /\ Becomes(a, EmptyDisk(TRUE))
    /\ UNCHANGED <<origin, left>>

---------------------------------------------------------------------------
(* The specification *)

Init ==
    /\ disk = [a \in {Address(n, "here") : n \in Nodes} |-> EmptyDisk(FALSE)]
    /\ origin = <<>>
    /\ committed = {}
    /\ ranOn = {}
    /\ left = [bootstraps |-> Bootstraps, foundings |-> Foundings, elections |-> Elections,
               writes |-> Writes, changes |-> Changes]

Step ==
    \E a \in Running :
        \/ \E voters \in SUBSET Running : Elect(a, voters)
        \/ Write(a) \/ EndChange(a) \/ Carry(a) \/ Copy(a) \/ Lose(a)
        \/ \E b \in Running : Replicate(a, b) \/ Add(a, b) \/ Promote(a, b) \/ Join(a, b) \/ Adopt(a, b)
        \/ \E n \in Nodes : Remove(a, n)
        \/ a.node \in Founders /\ \E list \in Lists(a) : Bootstrap(a, list) \/ FoundInPlace(a, list)

\* If a quorum has a leader's last entry, each of them has committed what it holds up to there.
Holders(leader) ==
    {a \in Running : /\ Talks(leader, a) /\ disk[a].term = disk[leader].term
                     /\ Matches(Log(a), Log(leader), Len(Log(leader)))}
Commits ==
    UNION {{[cluster |-> disk[leader].cluster, log |-> SubSeq(Log(a), 1, Len(Log(leader)))] :
               a \in Holders(leader)} :
           leader \in {a \in Running : disk[a].leads /\ IsQuorum(IDs(Holders(a)), Latest(a))}}
Longest(S) == {c \in S : \A d \in S \ {c} : ~(c.cluster = d.cluster /\ IsPrefix(c.log, d.log))}

CopiesThatRan ==
    {a \in Running : Other(a) \in Running /\ disk'[a] # disk[a] /\ IsSecond(a)' = IsSecond(a)}

Next ==
    /\ Step
    /\ committed' = Longest(committed \cup Commits')
    /\ ranOn' = ranOn \cup IDs(CopiesThatRan)

Spec == Init /\ [][Next]_vars

---------------------------------------------------------------------------
(* Invariants *)

Agree(c, d) == IsPrefix(c.log, d.log) \/ IsPrefix(d.log, c.log)

\* This holds even if the old machines boot.
OneLogPerCluster == \A c, d \in committed : c.cluster = d.cluster => Agree(c, d)

EmptyDisksDoNotCount ==
    \A a, b \in Running : IsSecond(a) /\ Log(a) = <<>> => ID(a) \notin AllVoters(Latest(b))

\* Whoever founds a cluster in place vouches for this: where a voter has got a new address, no copy
\* of its directory has run at the previous one since the copy was made, and none ever will.
IsVouchedFor(c) == Follows("OldMachinesOff") => origin[c.cluster].vacated \cap ranOn = {}

\* Then all clusters commit along one log. So a cluster that is founded in place has everything
\* that its predecessor ever commits, and at most one of two attempts succeeds.
NothingIsLost == \A c, d \in committed : IsVouchedFor(c) /\ IsVouchedFor(d) => Agree(c, d)
===========================================================================
