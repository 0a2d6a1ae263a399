//! What we demand of a cluster once its faults are over. An operator repairs the members that have
//! lost their data, and everything else has to happen by itself.

use crate::checks::members::Change;
use crate::checks::replicas::{self, is_intact, machine_of};
use crate::checks::{logs, rules, saving};
use crate::os::scheduler::{self, MachineID, check, count, now, trace};
use crate::os::{dice, disk};
use crate::scenario::{GroupID, Scenario, scenario};
use crate::workload::clients::AnyClient;
use crate::workload::program::{self, group_dir};
use little_raft::{Membership, ReplicaID};
use little_raft_cluster::config::Joining;
use little_raft_cluster::health::{Health, Phase};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// How long a cluster may take to serve. A dead connection is noticed after 5 s, and a lost
/// snapshot is sent again after up to 10 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// Waits until `complaints` has none.
pub(crate) fn expect(invariant: &'static str, mut complaints: impl FnMut() -> Vec<String>) {
    let deadline = now() + RECOVERY_TIMEOUT;
    loop {
        let complaints = complaints();
        if complaints.is_empty() {
            return;
        }
        check!(now() < deadline, invariant, "{}", complaints.join(", "));
        scheduler::sleep(scenario().config.heartbeat_interval);
    }
}

/// Waits until all intact members have applied all that is committed. We make no call that adds an
/// entry, because that would get many a stuck member going again.
pub(crate) fn expect_catch_up() {
    count("runs that end without any load");
    expect("members catch up by themselves", || {
        let mut complaints = Vec::new();
        for group in (0..scenario().groups).filter(|group| !is_lost(*group)) {
            let membership = logs::with(group, |logs| logs.membership()).unwrap_or_default();
            for machine in machines(group, membership.members()) {
                let committed = logs::with(group, |logs| logs.last_committed().index);
                let health = program::ask(machine, group, |client| client.health());
                let is_ready = |it: &Health| it.applied >= committed && it.phase == Phase::Serving;
                if !health.as_ref().is_some_and(is_ready) {
                    complaints
                        .push(format!("m{machine} of g{group} shows {health:?} at {committed}"));
                }
            }
        }
        complaints
    });
}

/// Waits until every group has only intact members, and those who should have joined or left have.
pub(crate) fn expect_repair() {
    // Each thread that is still repairing holds a clone.
    let repairing = Rc::new(());
    expect("a healthy quorum can be repaired", || {
        let mut complaints = Vec::new();
        for group in (0..scenario().groups).filter(|group| !is_lost(*group)) {
            let Some(membership) = logs::with(group, |logs| logs.membership()) else {
                complaints.push(format!("g{group} is not bootstrapped"));
                continue;
            };
            let members = machines(group, membership.members());
            for id in membership.members().into_iter().filter(|id| !is_intact(group, *id)) {
                complaints.push(format!("g{group} still has the member {id}"));
                repair(group, id, &members, &repairing);
            }
            // Nobody gets a vote during a dispute.
            for &id in members.iter().filter(|_| may_differ()) {
                program::call(id, group, "repair", move |it| repair_if_needed(id, group, it));
            }
            for machine in scenario().machines() {
                if replicas::dir(group, machine).is_damaged() {
                    complaints.push(format!("m{machine} has not repaired its files"));
                } else if should_join(group, machine, &membership) {
                    complaints.push(format!("m{machine} has not joined g{group}"));
                } else if should_be_fenced(group, machine, &members) {
                    complaints.push(format!("m{machine} does not know that it has left g{group}"));
                }
            }
        }
        complaints
    });
}

/// An operator can remove a healthy member just after another one was wiped, for example.
pub(crate) fn is_lost(group: GroupID) -> bool {
    let memberships = logs::with(group, |logs| logs.possible_memberships());
    memberships.iter().any(|membership| !membership.reached_by_quorum(|id| is_intact(group, id)))
}

/// The machines of those replicas that are intact.
pub(crate) fn machines(group: GroupID, ids: BTreeSet<ReplicaID>) -> BTreeSet<MachineID> {
    let intact = ids.into_iter().filter(|id| is_intact(group, *id));
    intact.filter_map(|id| machine_of(group, id)).collect()
}

fn repair(group: GroupID, id: ReplicaID, members: &BTreeSet<MachineID>, repairing: &Rc<()>) {
    let Some(helper) = dice::any(members.iter().copied()) else { return };
    if Rc::strong_count(repairing) == 1 {
        let repairing = repairing.clone();
        program::call(helper, group, "operator", move |client| {
            if let Some(machine) = client.machine_of(id) {
                count("repairs");
                client.change(&Change::Add(machine));
            }
            drop(repairing);
        });
    }
}

fn should_join(group: GroupID, machine: MachineID, membership: &Membership) -> bool {
    let dir = replicas::dir(group, machine);
    let may_join = match scenario().config.joining {
        Joining::Never => false,
        Joining::AsNewMember => dir.former_ids.is_disjoint(&membership.members()),
        _ => true,
    };
    let members = machines(group, membership.members());
    let has_seed = members.first().is_some_and(|first| *first <= scenario().initial_members);
    let is_voter = machines(group, membership.voters.clone()).contains(&machine);
    may_join && (has_seed || members.contains(&machine)) && !is_voter
}

/// Whether the machine has a replica that was removed, and certainly knows a member to ask.
fn should_be_fenced(group: GroupID, machine: MachineID, members: &BTreeSet<MachineID>) -> bool {
    let dir = replicas::dir(group, machine);
    let Some(id) = dir.id.filter(|_| dir.is_initialized && !members.contains(&machine)) else {
        return false;
    };
    let history = logs::with(group, |logs| logs.memberships_with(id));
    let is_known = |member: &MachineID| {
        let has_it =
            |it: &BTreeSet<ReplicaID>| it.iter().any(|id| machine_of(group, *id) == Some(*member));
        *member <= scenario().initial_members || history.iter().all(has_it)
    };
    members.iter().any(is_known)
}

/// Waits until all members but the faulty ones have served calls that began after this moment.
pub(crate) fn expect_service(faulty: &BTreeSet<MachineID>) {
    let began_at = now();
    let mut served: BTreeMap<(GroupID, MachineID), Rc<Cell<bool>>> = BTreeMap::new();
    expect("a healthy quorum serves", || {
        let mut complaints = Vec::new();
        for group in (0..scenario().groups).filter(|group| !is_lost(*group)) {
            let membership = logs::with(group, |logs| logs.membership()).unwrap_or_default();
            for id in &machines(group, membership.members()) - faulty {
                let is_served = served.entry((group, id)).or_default();
                if !is_served.get() {
                    complaints
                        .push(format!("m{id} of g{group} fails its calls or does not compact"));
                    try_calls(id, group, is_served);
                } else if !saving::with(group, id, |it| it.has_finished_snapshots(began_at)) {
                    complaints.push(format!("m{id} of g{group} has lost a snapshot that it began"));
                } else if may_differ() {
                    // It may have served just before a dispute, which now holds up the others.
                    program::call(id, group, "repair", move |it| repair_if_needed(id, group, it));
                }
            }
        }
        complaints
    });
    trace!("all healthy members serve");
}

fn try_calls(id: MachineID, group: GroupID, is_served: &Rc<Cell<bool>>) {
    let is_still_trying = Rc::strong_count(is_served) > 1;
    if !is_still_trying {
        let is_served = is_served.clone();
        program::call(id, group, "health check", move |client| {
            repair_if_needed(id, group, client);
            is_served.set(client.is_served() && is_compact(id, group));
        });
    }
}

fn may_differ() -> bool {
    replicas::is_any_rotten() || rules::with(0, |evidence| evidence.may_spread)
}

/// Does what the runbook says about a state that differs, unless a situation has its own plans.
fn repair_if_needed(id: MachineID, group: GroupID, client: &dyn AnyClient) {
    let health = client.health();
    // In a dispute, the machines give in one at a time, with a second in between.
    let turn = now().as_secs() as usize % (2 * scenario().machines().count());
    let gives_in =
        turn == 2 * (id - 1) && health.is_disputed && health.leader != Some(health.address);
    let differs = gives_in || matches!(health.phase, Phase::Diverged | Phase::Outdated);
    if differs && scenario().situation.is_none() && may_differ() {
        count("states that were replaced after random faults");
        // In a dispute, even a replica that is right counts as diverged from now on.
        replicas::with(group, |replicas| replicas.dir(id).is_rotten = true);
        client.replace_data();
    }
}

/// Waits until no member's directory has a file that should have gone, or more bytes than
/// `docs/sizing.md` allows.
pub(crate) fn expect_tidy_disks() {
    /// In the place of the page's 100 MB. It covers a few entries of the largest size, and their segments.
    const SPARE_BYTES: usize = 256 << 10;
    let Scenario { config, state_bytes, groups, .. } = &*scenario();
    let allowed = 8 * (state_bytes + config.snapshot_bytes) + config.catch_up_bytes + SPARE_BYTES;
    expect("nothing is left on a disk that should have gone", || {
        let mut complaints = Vec::new();
        for group in (0..*groups).filter(|group| !is_lost(*group)) {
            let membership = logs::with(group, |logs| logs.membership()).unwrap_or_default();
            for machine in machines(group, membership.members()) {
                let mut bytes = 0;
                for (path, file) in disk::with(machine, |disk| disk.volume.files(&group_dir(group)))
                {
                    bytes += disk::with(machine, |disk| disk.volume.bytes(file).len());
                    let extension = path.extension().and_then(|it| it.to_str());
                    let is_temporary = matches!(extension, Some("new" | "part" | "deleted"));
                    if is_temporary && !waits_for_next_start(machine, &path) {
                        complaints.push(format!("m{machine} has {}", path.display()));
                    }
                }
                if bytes > allowed {
                    complaints.push(format!(
                        "m{machine} has {bytes} bytes of g{group}, and {allowed} may"
                    ));
                }
            }
        }
        complaints
    });
}

/// A replica does not try again to delete a file after the disk has refused that. Its next start does.
fn waits_for_next_start(machine: MachineID, path: &Path) -> bool {
    let refused = disk::with(machine, |disk| disk.undeleted.get(path).copied());
    refused.is_some_and(|process| scheduler::processes_on(machine).contains(&process))
}

/// Whether a replica has a recent snapshot, and has deleted its older ones.
fn is_compact(id: MachineID, group: GroupID) -> bool {
    // The library counts at least 512 bytes for an entry. A few more arrive during a snapshot.
    let scenario = scenario();
    let is_leader = logs::with(group, |logs| logs.latest_leader()) == Some(id);
    let for_laggards = if is_leader { scenario.config.catch_up_bytes } else { 0 };
    let allowed =
        (scenario.config.snapshot_bytes + scenario.state_bytes).max(for_laggards) / 512 + 20;
    let persisted = logs::with(group, |logs| logs.persisted.get(&id).copied().unwrap_or_default());
    let names = disk::with(id, |disk| disk.volume.list(&group_dir(group)));
    let snapshots = names.iter().flatten().filter(|name| name.ends_with(".state")).count();
    persisted.applied <= persisted.snapshot + allowed && snapshots <= 3
}
