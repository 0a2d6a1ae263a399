----------------------------- MODULE Identity -----------------------------
(*
Raft assumes that a replica is one disk that never forgets, and that everybody agrees on the first
voters. Operators wipe disks, copy them, start them at other addresses and mistype lists. This is
what `little_raft_cluster` adds to Raft to cope with that:

  * An uninitialized directory's replica ID is a hash of a random salt and its address, and an
    initialized directory that starts at another address draws a fresh ID. So a wiped, moved or
    copied directory is a joiner with a new ID. It takes no part in Raft until a committed
    membership names that ID. Then it joins that group.

  * A group is only bootstrapped if all of its initial members agree, and it gets a random group ID.

  * An old copy at the same address has the same ID, so only its peers can give it away. They
    remember its high-water mark, or mark for short: how many committed entries it has held.

  * If a quorum is gone, `recover` turns the stopped directories into the first state of a new
    group.

Raft itself is as coarse as it can be here. An election is one step, a follower gets the leader's
whole log in one step, and an entry is committed as soon as a quorum has it. There is no step for a
crash or a partition, because a host that is down is one that takes no steps for a while.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    Hosts,          \* The addresses that have a directory at the start, from 1 to 9.
    FirstVoters,    \* Those that start out as group 1. The others are uninitialized.
    InitialMembers, \* The list in everybody's configuration.
    Misconfigured,  \* The hosts that may list only themselves instead.
    Wiped, Cloned,  \* The hosts to which this may happen, once each.
    Moved,          \* The addresses between which directories are carried and copied.
    Restorers,      \* The hosts that may bootstrap a group with what `recover` returns.
    Watched,        \* The replica ID whose mark we track, or 0. Marks do not affect each other.
    Elections, Writes, Changes, Moves,  \* How often each of these may happen.
    Without         \* Rules and assumptions to leave out, such as {"DialBack"}.

VARIABLES
    disk,           \* The directory of each machine that has one.
    strays,         \* The hosts that do list only themselves.
    left,           \* How often each kind of step may still happen.
    wiped,          \* The hosts that have been wiped.
    committed,      \* The longest logs that each group has committed.
    rolledBack,     \* For the invariants: the replica IDs whose directory was rolled back.
    undetected      \* For the invariants: whether one of those has taken part in Raft unnoticed.

vars == <<disk, strays, left, wiped, committed, rolledBack, undetected>>

Follows(rule) == rule \notin Without
Max(S) == CHOOSE x \in S : \A y \in S : y <= x
Last(s) == s[Len(s)]
IsPrefix(s, t) == Len(s) <= Len(t) /\ s = SubSeq(t, 1, Len(s))
Spend(kind) == left[kind] > 0 /\ left' = [left EXCEPT ![kind] = @ - 1]

---------------------------------------------------------------------------
(* Directories and IDs *)

\* Our hash appends the address to the salt as a decimal digit. An uninitialized directory has the
\* salt 1, or 2 after a wipe, or 3 for a restore. So host 3 starts out as 13, and is 23 after a
\* wipe.
Hash(salt, address) == 10 * salt + address

\* A random ID. Each move leaves fewer moves, so no two get the same one. Without the rule, a
\* directory that is copied to the same address twice gets the same ID both times.
FreshID(address) == Hash(IF Follows("FreshIDOnMove") THEN 3 + left.moves ELSE 4, address)

\* A machine is named after its address. Machine 13 is a clone that runs elsewhere as address 3.
Address(idOrMachine) == idOrMachine % 10
IsClone(a) == a > 10
Machines == DOMAIN disk
Becomes(a, d) == disk' = [b \in Machines \cup {a} |-> IF b = a THEN d ELSE disk[b]]

Uninitialized(id) ==
    [id |-> id, group |-> 0, term |-> 0, leads |-> FALSE, log |-> <<>>, mark |-> 0, fenced |-> "None",
     joinedAt |-> 0,            \* The index of the committed membership with which it joined.
     bootstrappedAlone |-> FALSE,
     formerIDs |-> {},          \* The IDs with which it has joined at other addresses.
     freshID |-> 0,             \* The ID that it drew after a move, until it joins. Only in memory.
     responses |-> {}]          \* The initial members that have responded. Only in memory.

IsUninitialized(a) == disk[a].group = 0
HasMoved(a) == Follows("AddressInID") /\ Address(disk[a].id) # Address(a)
HasJoined(a) == ~IsUninitialized(a) /\ ~HasMoved(a)
IsActive(a) == HasJoined(a) /\ disk[a].fenced = "None"

ID(a) == IF HasMoved(a) THEN disk[a].freshID ELSE disk[a].id
FormerIDs(a) == disk[a].formerIDs \cup IF HasMoved(a) THEN {disk[a].id} ELSE {}
IDs(machines) == {ID(a) : a \in machines}

\* A host dials the sender's address, and finds the original there. Only clones find each other.
Hears(a, b) == Follows("DialBack") => IsClone(a) = IsClone(b)

---------------------------------------------------------------------------
(* Logs and memberships *)

\* Every entry has a membership. `outgoing` has the previous voters during a joint change.
Membership(voters, outgoing, learners) ==
    [voters |-> voters, outgoing |-> outgoing, learners |-> learners]
AllVoters(m) == m.voters \cup m.outgoing
Members(m) == AllVoters(m) \cup m.learners
IsMajority(S, all) == 2 * Cardinality(S \cap all) > Cardinality(all)
IsQuorum(S, m) == IsMajority(S, m.voters) /\ (m.outgoing = {} \/ IsMajority(S, m.outgoing))

\* The author stands for the content. A group's first snapshot is an entry with term 0.
Entry(term, author, m) == [term |-> term, author |-> author, membership |-> m]
Snapshot(voters) == Entry(0, 0, Membership(voters, {}, {}))

Log(a) == disk[a].log
Latest(a) == IF Log(a) = <<>> THEN Membership({}, {}, {}) ELSE Last(Log(a)).membership
LastTerm(a) == IF Log(a) = <<>> THEN 0 ELSE Last(Log(a)).term

\* How far two logs match, going by terms and indices alone, as a real follower does.
Common(a, b) ==
    Max({0} \cup {k \in DOMAIN Log(a) \cap DOMAIN Log(b) : Log(a)[k].term = Log(b)[k].term})

IsNoNewer(a, b) ==
    LastTerm(a) < LastTerm(b) \/ (LastTerm(a) = LastTerm(b) /\ Len(Log(a)) <= Len(Log(b)))

IsCommitted(a, k) ==
    \E c \in committed : c.group = disk[a].group /\ IsPrefix(SubSeq(Log(a), 1, k), c.log)

\* A response can take any time to arrive, so any committed membership can still turn up.
CommittedMemberships ==
    LET Of(c) == {[group |-> c.group, index |-> k, members |-> Members(c.log[k].membership)] :
                    k \in {k \in DOMAIN c.log : /\ c.log[k].membership.outgoing = {}
                                                /\ \A j \in k + 1..Len(c.log) : c.log[j].term > 0}}
    IN UNION {Of(c) : c \in committed}
           \cup IF Follows("OnlyCommitted") THEN {} ELSE UNION {Of(disk[a]) : a \in Machines}

---------------------------------------------------------------------------
(* Raft *)

ArePeers(a, b) ==
    /\ IsActive(a) /\ IsActive(b) /\ Hears(a, b)
    /\ Follows("SameGroup") => disk[a].group = disk[b].group

Exposes(peer, a) == ID(a) = Watched /\ Len(Log(a)) < disk[peer].mark

\* A replica is fenced before it handles a packet that exposes it. See `FenceRolledBack`.
Talks(a, b) == ArePeers(a, b) /\ (Follows("CheckMarks") => ~Exposes(a, b) /\ ~Exposes(b, a))

\* The machines in `S` exchange packets, which carry their marks, and `a` becomes `New(a)`.
Exchange(S, New(_)) ==
    /\ disk' = [a \in Machines |->
                  IF a \in S THEN [New(a) EXCEPT !.mark = Max({disk[b].mark : b \in S})] ELSE disk[a]]
    /\ undetected' = (undetected \/ \E a \in S : /\ ID(a) \in rolledBack
                                                 /\ \A b \in S : ~Exposes(b, a))

Appended(d, a, m) == [d EXCEPT !.log = Append(@, Entry(d.term, a, m))]

\* A former voter may campaign too, because it may not know that its removal is committed.
Elect(candidate, voters) ==
    /\ Spend("elections")
    /\ candidate \in voters /\ IsActive(candidate)
    /\ \E k \in DOMAIN Log(candidate) : ID(candidate) \in AllVoters(Log(candidate)[k].membership)
    /\ \A a \in voters \ {candidate} :
          Talks(candidate, a) /\ ID(a) \in AllVoters(Latest(candidate)) /\ IsNoNewer(a, candidate)
    /\ IsQuorum(IDs(voters), Latest(candidate))
    /\ LET term == 1 + Max({disk[a].term : a \in voters})
           Voted(a) == [disk[a] EXCEPT !.term = term, !.leads = (a = candidate)]
           New(a) == IF a = candidate THEN Appended(Voted(a), a, Latest(a)) ELSE Voted(a)
       IN Exchange(voters, New)

\* If two different entries share a term and an index, the follower keeps the wrong one.
Replicate(leader, follower) ==
    /\ disk[leader].leads /\ follower # leader /\ Talks(leader, follower)
    /\ ID(follower) \in Members(Latest(leader)) /\ disk[follower].term <= disk[leader].term
    /\ LET k == Common(leader, follower)
           log == IF k = Len(Log(leader)) THEN Log(follower)
                  ELSE SubSeq(Log(follower), 1, k) \o SubSeq(Log(leader), k + 1, Len(Log(leader)))
           New(a) == IF a = leader THEN disk[a]
                     ELSE [disk[a] EXCEPT !.term = disk[leader].term, !.leads = FALSE, !.log = log]
       IN Exchange({leader, follower}, New)
    /\ UNCHANGED left

Propose(leader, m) == disk[leader].leads /\ Becomes(leader, Appended(disk[leader], leader, m))

Write(leader) == Spend("writes") /\ Propose(leader, Latest(leader))

\* The leader works out the mark of `a`, or `a` works out its own.
RaiseMark(b, a) ==
    /\ ID(a) = Watched /\ (disk[b].leads \/ b = a) /\ Talks(b, a) /\ disk[a].term = disk[b].term
    /\ LET mark == Max({k \in 0..Common(a, b) : Follows("CommittedMarks") => IsCommitted(b, k)})
       IN mark > disk[b].mark /\ Becomes(b, [disk[b] EXCEPT !.mark = mark])

---------------------------------------------------------------------------
(* Membership changes. A leader never removes itself. *)

IsSettled(leader) == disk[leader].leads /\ IsCommitted(leader, Len(Log(leader)))

Change(leader, voters, learners) ==
    LET old == Latest(leader)
    IN /\ IsSettled(leader) /\ old.outgoing = {} /\ ID(leader) \in voters
       /\ Propose(leader, Membership(voters, IF voters = old.voters THEN {} ELSE old.voters, learners))

Add(leader, a) ==
    /\ Spend("changes")
    /\ Hears(leader, a) /\ disk[a].fenced = "None"
    /\ HasJoined(a) => disk[a].group = disk[leader].group
    /\ ID(a) \notin Members(Latest(leader))
    /\ Change(leader, Latest(leader).voters, Latest(leader).learners \cup {ID(a)})

Promote(leader, a) ==
    LET old == Latest(leader)
        replaced == {r \in old.voters : Address(r) = Address(a) \/ r \in FormerIDs(a)}
    IN /\ ID(a) \in old.learners
       /\ Follows("CatchUpFirst") => HasJoined(a) /\ Log(a) = Log(leader)
       /\ Change(leader, (old.voters \ replaced) \cup {ID(a)}, old.learners \ {ID(a)})

Remove(leader, r) ==
    Spend("changes") /\ Change(leader, Latest(leader).voters \ {r}, Latest(leader).learners \ {r})

EndChange(leader) ==
    /\ IsSettled(leader) /\ Latest(leader).outgoing # {}
    /\ Propose(leader, [Latest(leader) EXCEPT !.outgoing = {}])

---------------------------------------------------------------------------
(* Bootstrapping and joining *)

List(a) == IF a \in strays THEN {a} ELSE InitialMembers
MayBootstrap(a) ==
    IsUninitialized(a) /\ a \in List(a) /\ (Follows("LowestBootstraps") => \A b \in List(a) : a <= b)

\* The initiator keeps the response, although `a` may join a group or be wiped right afterwards.
Respond(initiator, a) ==
    /\ MayBootstrap(initiator) /\ a \in List(initiator) \ {initiator} /\ IsUninitialized(a)
    /\ Follows("SameList") => List(a) = List(initiator)
    /\ Becomes(initiator,
               [disk[initiator] EXCEPT !.responses = {r \in @ : Address(r) # a} \cup {ID(a)}])

\* Group IDs count from 1, so the invariants can tell which group is older.
Bootstrapped(d, log, bootstrappedAlone) ==
    [d EXCEPT !.group = IF Follows("NewGroupID") THEN 1 + Max({0} \cup {c.group : c \in committed})
                        ELSE 1,
              !.log = log, !.joinedAt = Len(log),
              !.bootstrappedAlone = bootstrappedAlone \/ ~Follows("OnlyLoneBootstraps"),
              !.responses = IF Follows("FreshResponses") THEN {} ELSE @]

Bootstrap(a) ==
    LET voters == disk[a].responses \cup {ID(a)}
        responded == {Address(r) : r \in voters}
    IN /\ MayBootstrap(a)
       /\ IF Follows("Unanimous") THEN responded = List(a) ELSE IsMajority(responded, List(a))
       /\ Becomes(a, Bootstrapped(disk[a], <<Snapshot(voters)>>, responded = {a}))

Join(a, known) ==
    /\ disk[a].fenced = "None" /\ ID(a) \in known.members
    /\ HasJoined(a) => ~Follows("JoinOnce") /\ known.group # disk[a].group
    /\ HasMoved(a) /\ Follows("KeepGroup") => known.group = disk[a].group
    /\ Becomes(a, [disk[a] EXCEPT !.id = ID(a), !.group = known.group, !.joinedAt = known.index,
                                  !.formerIDs = FormerIDs(a), !.freshID = 0,
                                  !.bootstrappedAlone = FALSE, !.responses = {}])

---------------------------------------------------------------------------
(* Fencing, which is final *)

Fenced(a, reason) == [disk[a] EXCEPT !.fenced = reason, !.leads = FALSE]

FenceRemoved(a, known) ==
    /\ IsActive(a) /\ known.group = disk[a].group /\ ID(a) \notin known.members
    /\ Follows("RemovalAfterJoin") => known.index > disk[a].joinedAt
    /\ Follows("RemovalCoversLog") => known.index >= Len(Log(a))
    /\ Becomes(a, Fenced(a, "Removed"))

FenceRolledBack(a, peer) ==
    ArePeers(a, peer) /\ Exposes(peer, a) /\ Becomes(a, Fenced(a, "RolledBack"))

\* If the host of `a` has erased the sender's group, the library only takes this step once that
\* group shows a leader. The step is never forced here, so the invariants hold with that rule too.
FenceSuperseded(a, sender) ==
    /\ IsActive(a) /\ disk[a].bootstrappedAlone
    /\ IsActive(sender) /\ Hears(a, sender) /\ disk[sender].group # disk[a].group
    /\ Follows("CountsAddress") => \E r \in Members(Latest(sender)) : Address(r) = Address(a)
    /\ Becomes(a, Fenced(a, "Superseded"))

---------------------------------------------------------------------------
(* What operators do *)

Restarted(a) == [disk[a] EXCEPT !.leads = FALSE]

\* This stands for a lost disk, and also for `Host::erase`.
\* Without `FreshResponses`, responses that were meant for the old directory reach the new one.
Wipe(a) ==
    /\ a \in Wiped \ wiped /\ wiped' = wiped \cup {a}
    /\ Becomes(a, [Uninitialized(Hash(IF Follows("NewSaltOnWipe") THEN 2 ELSE 1, a)) EXCEPT
                      !.responses = IF Follows("FreshResponses") THEN {} ELSE disk[a].responses])

\* A directory that returns to the address where it joined keeps its ID. If it replaces a newer
\* version of itself there, that is a rollback.
Move(from, to, isCopy) ==
    /\ Spend("moves") /\ from \in Moved /\ to # from /\ ~IsUninitialized(from)
    /\ LET freshID == IF Address(disk[from].id) = to THEN 0 ELSE FreshID(to)
       IN disk' = [a \in (Machines \ IF isCopy THEN {} ELSE {from}) \cup {to} |->
                     IF a = to THEN [Restarted(from) EXCEPT !.freshID = freshID] ELSE disk[a]]
    /\ rolledBack' = IF /\ to \in Machines /\ HasJoined(to) /\ disk[from].id = ID(to)
                        /\ Log(from) # Log(to) \/ disk[from].term # disk[to].term
                     THEN rolledBack \cup {ID(to)} ELSE rolledBack

Clone(a) ==
    /\ a \in Cloned /\ a + 10 \notin Machines /\ HasJoined(a)
    /\ Follows("FewClones") => ~IsQuorum(IDs({b \in Machines : IsClone(b) \/ b = a}), Latest(a))
    /\ Becomes(a + 10, Restarted(a))

\* `recover` goes by the IDs that the directories have stored, wherever they are now. Then `host` is
\* erased and bootstraps a group alone. We keep the old entries, which stand for the recovered
\* state.
Recover(dirs, newest, host) ==
    LET counted == {a \in dirs : Follows("SkipRolledBack") => disk[a].fenced # "RolledBack"}
        ids == {disk[a].id : a \in counted}
        Count(voters) == IF Follows("DistinctIDs") THEN Cardinality(ids \cap voters)
                         ELSE Cardinality({a \in counted : disk[a].id \in voters})
        Suffices(voters) == 2 * Count(voters) > Cardinality(voters)
        m == Latest(newest)
        log == Append(Log(newest), Snapshot({Hash(3, host)}))
    IN /\ Spend("recoveries")
       /\ Log(newest) # <<>> /\ \A a \in dirs : disk[a].group = disk[newest].group
       /\ Follows("NewestLog") => \A a \in dirs : IsNoNewer(a, newest)
       /\ Follows("RecoverQuorum") =>
             Suffices(m.voters) /\ (Follows("BothHalves") /\ m.outgoing # {} => Suffices(m.outgoing))
       /\ Follows("NoOldCopies") => \A a \in dirs : disk[a].fenced # "RolledBack" =>
             /\ disk[a].id \notin rolledBack
             /\ \A b \in Machines : disk[b].id = disk[a].id => IsNoNewer(b, a)
       /\ disk' = [a \in Machines \cup {host} |->
                     IF a = host THEN Bootstrapped(Uninitialized(Hash(3, host)), log, FALSE)
                     ELSE IF Follows("OldMachinesOff") /\ disk[a].id \in ids THEN Fenced(a, "Off")
                     ELSE disk[a]]

---------------------------------------------------------------------------
(* The specification *)

Init ==
    LET log == <<Snapshot({Hash(1, a) : a \in FirstVoters})>>
    IN /\ disk = [a \in Hosts |->
                    IF a \notin FirstVoters THEN Uninitialized(Hash(1, a))
                    ELSE [Uninitialized(Hash(1, a)) EXCEPT !.group = 1, !.log = log, !.joinedAt = 1]]
       /\ committed = IF FirstVoters = {} THEN {} ELSE {[group |-> 1, log |-> log]}
       /\ left = [elections |-> Elections, writes |-> Writes, changes |-> Changes, moves |-> Moves,
                  recoveries |-> 1]
       /\ strays \in {{}, Misconfigured} /\ wiped = {} /\ rolledBack = {} /\ undetected = FALSE

Step(a) ==
    \/ /\ (\E S \in SUBSET Machines : Elect(a, S)) \/ (\E b \in Machines : Replicate(a, b))
       /\ UNCHANGED <<wiped, rolledBack>>
    \/ /\ \/ Write(a) \/ (\E b \in Machines : Add(a, b)) \/ (\E r \in Members(Latest(a)) : Remove(a, r))
          \/ \E host \in Restorers, S \in SUBSET Machines : a \in S /\ Recover(S, a, host)
       /\ UNCHANGED <<wiped, rolledBack, undetected>>
    \/ /\ \/ EndChange(a) \/ Bootstrap(a) \/ Clone(a)
          \/ \E known \in CommittedMemberships : Join(a, known) \/ FenceRemoved(a, known)
          \/ \E b \in Machines : \/ RaiseMark(a, b) \/ Promote(a, b) \/ Respond(a, b)
                                 \/ FenceRolledBack(a, b) \/ FenceSuperseded(a, b)
       /\ UNCHANGED <<left, wiped, rolledBack, undetected>>
    \/ Wipe(a) /\ UNCHANGED <<left, rolledBack, undetected>>
    \/ (\E to \in Moved, isCopy \in BOOLEAN : Move(a, to, isCopy)) /\ UNCHANGED <<wiped, undetected>>

\* If a quorum has a leader's last entry, each of them has committed what it holds up to there.
\* A first snapshot is committed from the start.
Holders(leader) ==
    {a \in Machines : /\ ArePeers(leader, a) /\ disk[a].term = disk[leader].term
                      /\ ID(a) \in Members(Latest(leader))
                      /\ Common(leader, a) = Len(Log(leader))}
Commits ==
    UNION {{[group |-> disk[leader].group, log |-> SubSeq(Log(a), 1, Len(Log(leader)))] :
               a \in Holders(leader)} :
           leader \in {a \in Machines : disk[a].leads /\ IsQuorum(IDs(Holders(a)), Latest(a))}}
    \cup {[group |-> disk[a].group, log |-> Log(a)] :
             a \in {a \in Machines : Log(a) # <<>> /\ LastTerm(a) = 0}}
Longest(S) == {c \in S : \A d \in S \ {c} : ~(c.group = d.group /\ IsPrefix(c.log, d.log))}

Next ==
    /\ \E a \in Machines : Step(a)
    /\ committed' = Longest(committed \cup Commits') /\ UNCHANGED strays

Spec == Init /\ [][Next]_vars

---------------------------------------------------------------------------
(* Invariants. `Clone` and `Recover` have the other assumptions. *)

\* A rollback is detected before the replica votes, campaigns or takes entries.
RollbacksAreDetected == Follows("DetectedInTime") => ~undetected

\* Any two lists of initial members overlap, and a majority of each list keep their disks.
InitialMembersRemember ==
    LET lists == {List(a) : a \in Hosts} \ {{}}
    IN /\ Follows("ListsOverlap") => \A s, t \in lists : s \cap t # {}
       /\ Follows("FewWipes") => \A s \in lists : IsMajority(s \ wiped, s)

Agree(c, d) == IsPrefix(c.log, d.log) \/ IsPrefix(d.log, c.log)

OneLogPerGroup == RollbacksAreDetected => \A c, d \in committed : c.group = d.group => Agree(c, d)

\* All groups commit along one log, except for those that never get past their initial state.
NothingIsLost ==
    RollbacksAreDetected /\ InitialMembersRemember =>
        \A c, d \in committed : Len(c.log) > 1 /\ Len(d.log) > 1 => Agree(c, d)

\* A removed replica may have been added again as a learner, but it cannot have a vote.
WasRemoved(d) ==
    \E c \in committed :
        /\ c.group = d.group /\ d.id \notin AllVoters(Last(c.log).membership)
        /\ \E k \in 2..Len(c.log) :
              d.id \in Members(c.log[k - 1].membership) \ Members(c.log[k].membership)

LacksOlderData(d) == \E c \in committed : c.group < d.group /\ ~IsPrefix(c.log, d.log)

FencingIsJustified ==
    \A a \in Machines :
        /\ disk[a].fenced = "Removed" => WasRemoved(disk[a])
        /\ disk[a].fenced = "RolledBack" => disk[a].id \in rolledBack
        /\ disk[a].fenced = "Superseded" => LacksOlderData(disk[a])
===========================================================================
