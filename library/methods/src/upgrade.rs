//! Rolling upgrades of the user's program, and migrations of its data.
//!
//! Once all members name the same [`Program`] in their notes, the leader *enables* it through the
//! log. That raises the cluster version, allows its new methods and timers, and ends the timers that
//! it has retired.
//!
//! Little Raft's own [rules](crate::header::RULES) are upgraded in the same way, by a `RaiseRules`
//! step that comes first. Until that step, the previous release of Little Raft can read the whole
//! log and all snapshots, so each node can be rolled back.
//!
//! If the new program needs a migration, we cannot simply log `Enable`. The migration may not fit
//! the data, and then no release could get past that entry: the new release fails at it, and the
//! old release lacks the version. So one node, the *runner*, tries the migration first:
//!
//! ```text
//!                                        ┌─► Enable: every node migrates
//!   Prepare ──► the runner migrates, ────┼─► Fail:   nothing changes, until an operator says Reset
//!               and undoes it again      └─► Reset:  a member is down or was rolled back; try later
//! ```
//!
//! From `Prepare` on, the state runs no calls or timers, so the migration at `Enable` gets the same
//! data and the same time as the trial, and has the same outcome. Only `Enable` runs the user's
//! code on other nodes, so the old release can replay a failed attempt. The price is that writes
//! wait for the migration twice.
//!
//! The runner is the leader that has proposed `Prepare`. It can submit its result through any later
//! leader, so a long trial survives elections. But if the runner is gone, the trial may be what
//! killed it, and repeating it would kill one node after another. So losing the runner counts as a
//! failed migration.

use crate::command::Step;
use crate::context::Seed;
use crate::header::{Header, Program};
use crate::migration::MigrationResult;
use little_raft_cluster::ReplicaID;
use std::collections::BTreeMap;

/// What one node knows.
pub(crate) struct Situation<'a> {
    pub(crate) header: &'a Header,
    pub(crate) program: &'a Program,
    pub(crate) has_migration: bool,
    pub(crate) incarnation: u64,
    pub(crate) is_leader: bool,
    /// The outcome of the trial that `header` names, if this node has run that trial to its end.
    pub(crate) trial_result: Option<MigrationResult>,
    /// Whether all [`awaited`] members run the same program as we do, according to
    /// `Handle::have_upgraded`.
    pub(crate) all_have_our_program: bool,
    /// The newest version of the rules that all [`awaited`] members support, or `None` if it is
    /// already in force.
    pub(crate) new_rules: Option<u32>,
    /// All members, including us.
    pub(crate) members: Vec<Member>,
    /// A new seed for random numbers, in case the step needs one.
    pub(crate) seed: Seed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Member {
    Heard {
        incarnation: u64,
    },
    /// We don't know about this member yet. Either we have only just begun to listen to it, or we
    /// have not heard from it since another member last started.
    Awaited,
    Silent,
}

/// The members that an upgrade waits for. A new group serves nothing until a program is enabled, so
/// it does not wait for an initial member that has gone down.
pub(crate) fn awaited(header: &Header, members: &BTreeMap<ReplicaID, Member>) -> Vec<ReplicaID> {
    let is_new = header.enabled.is_none();
    let awaited = members.iter().filter(|(_, member)| !is_new || **member != Member::Silent);
    awaited.map(|(id, _)| *id).collect()
}

impl Situation<'_> {
    /// The step that this node should propose.
    pub(crate) fn next_step(&self) -> Option<Step> {
        let Situation { header, program, .. } = *self;
        let enable = || Step::Enable(program.clone());
        match &header.trial {
            Some(trial) if trial.runner == self.incarnation => match self.trial_result.clone()? {
                Ok(()) if self.all_have_our_program => Some(enable()),
                Ok(()) => Some(Step::Reset),
                Err(error) => Some(Step::Fail(error)),
            },
            Some(trial) if self.is_leader && self.is_gone(trial.runner) => {
                Some(Step::Fail("the node that tried the migration has stopped".into()))
            }
            Some(_) => None,
            None if !self.is_leader => None,
            None if let Some(rules) = self.new_rules => {
                Some(Step::RaiseRules { rules, seed: self.seed })
            }
            None if !self.is_upgrade_due() => None,
            None if program.version == header.version || !self.has_migration => Some(enable()),
            None if header.migration_error.is_some() => None,
            None => Some(Step::Prepare { runner: self.incarnation }),
        }
    }

    fn is_upgrade_due(&self) -> bool {
        self.header.enabled.as_deref() != Some(self.program)
            && self.program.version >= self.header.version
            && self.all_have_our_program
    }

    fn is_gone(&self, runner: u64) -> bool {
        self.members.iter().all(|member| match member {
            Member::Heard { incarnation } => *incarnation != runner,
            Member::Awaited => false,
            Member::Silent => true,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Member::{Awaited, Silent};
    use super::*;
    use crate::header::{RULES, Trial};
    use std::collections::BTreeSet;
    use std::sync::{Arc, LazyLock};

    const US: u64 = 1;
    const PEER: u64 = 2;
    const NEW: Member = heard(PEER);
    const SEED: Seed = Seed { key: [7; 32], calls: 0 };
    const RAISE: Step = Step::RaiseRules { rules: RULES, seed: SEED };

    const fn heard(incarnation: u64) -> Member {
        Member::Heard { incarnation }
    }

    static PROGRAM: LazyLock<Program> = LazyLock::new(|| program(2));

    fn program(version: u32) -> Program {
        Program {
            version,
            checksum: None,
            commands: BTreeSet::new(),
            queries: BTreeSet::new(),
            timers: BTreeSet::new(),
        }
    }

    fn serving(runner: Option<u64>) -> Header {
        let trial = runner.map(|runner| Trial { runner, time: 0, term: 0 });
        Header { enabled: Some(Arc::new(program(1))), trial, rules: RULES, ..Header::new(1) }
    }

    fn leader(header: &Header, peer: Member) -> Situation<'_> {
        Situation {
            header,
            program: &PROGRAM,
            has_migration: true,
            incarnation: US,
            is_leader: true,
            trial_result: None,
            all_have_our_program: peer == NEW,
            new_rules: (peer == NEW && header.rules < RULES).then_some(RULES),
            members: vec![heard(US), peer],
            seed: SEED,
        }
    }

    #[test]
    fn an_upgrade_waits_until_all_members_have_the_same_program() {
        let header = serving(None);
        let mixed = Situation { all_have_our_program: false, ..leader(&header, NEW) };
        assert_eq!(mixed.next_step(), None);
        assert_eq!(leader(&header, NEW).next_step(), Some(Step::Prepare { runner: US }));
        assert_eq!(Situation { is_leader: false, ..leader(&header, NEW) }.next_step(), None);
        let step = Situation { has_migration: false, ..leader(&header, NEW) }.next_step();
        assert_eq!(step, Some(Step::Enable(program(2))));
    }

    #[test]
    fn a_new_group_does_not_wait_for_an_initial_member_that_is_down() {
        let members = BTreeMap::from([(1, NEW), (2, Awaited), (3, Silent)]);
        let header = Header::new(2);
        assert_eq!(awaited(&header, &members), [1, 2]);
        assert_eq!(awaited(&serving(None), &members), [1, 2, 3]);
        assert_eq!(leader(&header, NEW).next_step(), Some(RAISE));
        let header = Header { rules: RULES, ..header };
        assert_eq!(leader(&header, NEW).next_step(), Some(Step::Enable(program(2))));
    }

    #[test]
    fn new_rules_wait_until_all_members_have_them_whatever_their_programs() {
        let header = Header { rules: 1, ..serving(None) };
        let step = |all_have_our_program, new_rules| {
            Situation { all_have_our_program, new_rules, ..leader(&header, NEW) }.next_step()
        };
        assert_eq!(step(false, None), None);
        assert_eq!(step(false, Some(RULES)), Some(RAISE));
        assert_eq!(step(true, Some(2)), Some(Step::RaiseRules { rules: 2, seed: SEED }));
        assert_eq!(step(true, Some(RULES)), Some(RAISE));
    }

    #[test]
    fn a_runner_reports_its_result_even_if_it_no_longer_leads() {
        let header = serving(Some(US));
        let step = |trial_result| {
            Situation { is_leader: false, trial_result, ..leader(&header, NEW) }.next_step()
        };
        assert_eq!(step(None), None);
        assert_eq!(step(Some(Ok(()))), Some(Step::Enable(program(2))));
        assert_eq!(step(Some(Err("no".into()))), Some(Step::Fail("no".into())));
    }

    #[test]
    fn a_member_that_may_be_rolled_back_during_the_trial_calls_the_migration_off() {
        let header = serving(Some(US));
        let situation = Situation { trial_result: Some(Ok(())), ..leader(&header, Silent) };
        assert_eq!(situation.next_step(), Some(Step::Reset));
    }

    #[test]
    fn a_trial_that_ends_its_runner_is_not_repeated() {
        let header = serving(Some(PEER));
        for peer in [NEW, Awaited] {
            assert_eq!(leader(&header, peer).next_step(), None);
        }
        for peer in [Silent, heard(3)] {
            assert!(matches!(leader(&header, peer).next_step(), Some(Step::Fail(_))));
        }
        let failed = Header { migration_error: Some("no".into()), ..serving(None) };
        assert_eq!(leader(&failed, NEW).next_step(), None);
    }

    #[test]
    fn the_version_never_goes_back() {
        assert_eq!(leader(&Header { version: 3, ..serving(None) }, NEW).next_step(), None);
    }
}
