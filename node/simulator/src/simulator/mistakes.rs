//! A careless operator, who starts nodes with the wrong arguments or the wrong files, and undoes that
//! later. Meanwhile such a node must say that something is wrong, and change nothing. Afterwards the
//! cluster has to recover as from any other fault.
//!
//! A careless operator also begins a second change before the first is complete.

use super::change::{Change, Mistake, MistakeKind};
use super::errands::Errand;
use super::operator::Role;
use super::scenario::{MAX_MEMBERS, pick};
use super::violation::{Violation, violation};
use super::{Cluster, Fault, address};
use little_raft_node::NodeID;
use little_raft_node_logic::simulation::AdminRequest;
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

const NOTICED: &str = "mistakes are noticed";

impl Cluster<'_> {
    /// Returns whether the mistake is possible now.
    pub(super) fn make_mistake(&mut self, fault: Fault, host: usize, until: Duration) -> bool {
        use MistakeKind::*;
        if !self.operator.is_idle() || self.operator.roles[host] != Role::Member {
            return false;
        }
        let kinds: &[MistakeKind] = match fault {
            Fault::WrongArguments => &[WrongList, WrongAddress, WrongAddress, WrongID],
            _ if self.stranger().is_some() && self.random.random_ratio(2, 3) => {
                &[ForeignLog, ForeignStore]
            }
            _ => &[MissingLog, MissingMetadata, MissingStore],
        };
        let kind = pick(kinds, &mut self.random);
        let is_pushed_to_all = fault == Fault::WrongArguments && self.random.random();
        let mut originals = BTreeMap::new();
        for host in if is_pushed_to_all { self.members() } else { vec![host] } {
            // A node that has yet to get its log needs its list, and has no files to mix up.
            if self.status(host).is_some_and(|status| status.health().is_ok()) {
                self.crash(host, false, self.now);
                let original = (self.hosts[host].config.clone(), self.hosts[host].disk.clone());
                originals.extend(self.spoil(kind, host).map(|()| (host, original)));
            }
        }
        if originals.is_empty() {
            return false;
        }
        self.note(format_args!("{kind:?} on the machines {:?}", originals.keys()));
        let until = until.min(self.scenario.duration);
        self.operator.mistake = Some(Mistake { kind, originals, until });
        true
    }

    /// Returns `None` if this mistake would make no difference to the machine.
    fn spoil(&mut self, kind: MistakeKind, number: usize) -> Option<()> {
        let foreign = self.stranger().map(|stranger| self.hosts[stranger].disk.clone());
        let machines = self.hosts.len();
        let host = &mut self.hosts[number];
        let node = host.config.node;
        match kind {
            MistakeKind::WrongList => {
                for (_, seed) in host.config.nodes.iter_mut().filter(|(id, _)| **id != node) {
                    *seed = address(self.random.random_range(0..=machines));
                }
            }
            MistakeKind::WrongAddress => {
                drop(host.config.nodes.insert(node, format!("typo{number}")))
            }
            MistakeKind::WrongID => {
                host.config.node = NodeID(0);
                host.config.nodes.insert(NodeID(0), address(number));
            }
            MistakeKind::MissingLog => host.disk.stored.log = None,
            MistakeKind::MissingMetadata => host.disk.stored.metadata = None,
            MistakeKind::MissingStore => {
                // Otherwise the node can rebuild its state.
                let snapshot = host.disk.stored.log.as_ref()?.snapshot.as_ref()?;
                snapshot.data.file.is_none().then(|| host.disk.checkpoint = None)?;
            }
            MistakeKind::ForeignLog => {
                let mut foreign = foreign?;
                foreign.stored.metadata = host.disk.stored.metadata.take();
                host.disk = foreign;
            }
            MistakeKind::ForeignStore => host.disk.checkpoint = Some(foreign?.checkpoint?),
        }
        Some(())
    }

    /// Whether a machine has a reason not to start.
    pub(super) fn is_mistaken(&self, host: usize) -> bool {
        self.operator.mistake.as_ref().is_some_and(|mistake| {
            let starts = matches!(mistake.kind, MistakeKind::WrongList | MistakeKind::WrongAddress);
            mistake.originals.contains_key(&host) && !starts
        })
    }

    /// Checks that a node which has just started had no reason to refuse.
    pub(super) fn check_start(&self, host: usize) -> Result<(), Violation> {
        match &self.operator.mistake {
            Some(mistake) if self.is_mistaken(host) => {
                violation(NOTICED, format!("host{host} starts in spite of {:?}", mistake.kind))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn undo_mistake(&mut self) -> Result<(), Violation> {
        let now = self.now;
        let Some(Mistake { kind, originals, .. }) =
            self.operator.mistake.take_if(|mistake| mistake.until <= now)
        else {
            return Ok(());
        };
        self.note(format_args!("the operator undoes {kind:?}"));
        self.coverage.count("mistakes undone");
        for (number, (config, disk)) in originals {
            let is_silent = self.status(number).is_some_and(|status| status.notice.is_none());
            self.crash(number, false, now);
            let host = &mut self.hosts[number];
            host.config = config;
            match kind {
                MistakeKind::WrongList | MistakeKind::WrongID => {}
                MistakeKind::WrongAddress
                    if is_silent || host.disk.last_index() != disk.last_index() =>
                {
                    return violation(NOTICED, format!("host{number} works at a wrong address"));
                }
                MistakeKind::WrongAddress => {}
                _ => host.disk = disk,
            }
        }
        Ok(())
    }

    /// Begins a change, and adds a node at the same time. Returns whether that is possible now.
    pub(super) fn begin_two_changes(&mut self, host: usize) -> bool {
        use Fault::{Add, Demote, Remove, Transfer};
        let first = pick(&[Add, Demote, Remove, Transfer], &mut self.random);
        if self.members().len() + 2 > MAX_MEMBERS || !self.try_change(first, host) {
            return false;
        }
        let node = self.operator.new_node();
        let host = self.add_host(node, BTreeMap::new(), Role::Member);
        self.hosts[host].config.auto_joins = false;
        let votes: bool = self.random.random();
        self.operator.voters.extend(votes.then_some(node));
        let request = AdminRequest::Add { node, address: address(host), votes };
        self.operator.second_change = Some(request);
        true
    }

    pub(super) fn continue_second_change(&mut self) {
        if let Some(request) = self.operator.second_change.clone() {
            self.ask_cluster(Errand::SecondChange, request);
        }
    }

    pub(super) fn second_change_done(&mut self) {
        self.coverage.count("second changes done");
        self.operator.second_change = None;
        self.operator.change.get_or_insert(Change::Wait(None));
    }
}
