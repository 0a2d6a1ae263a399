//! A state with a field that differs from copy to copy.

use crate::support::{Cluster, wait_for};
use little_raft_cluster::health::MemberHealth;
use little_raft_methods::{Replicated, replicated};
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Like a type that writes a pointer.
#[derive(Clone, Serialize)]
struct Pointer(u64);

impl Default for Pointer {
    fn default() -> Pointer {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Pointer(NEXT.fetch_add(1, SeqCst))
    }
}

impl<'de> Deserialize<'de> for Pointer {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Pointer, D::Error> {
        u64::deserialize(from).map(|_| Pointer::default())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Visits {
    count: u64,
    sketch: Pointer,
}

#[replicated]
impl Visits {
    pub fn visit(&mut self) -> u64 {
        self.count += 1;
        self.count
    }
}

fn wait_for_agreement(node: &Replicated<Visits>) {
    let commit = node.handle().health().commit;
    let agrees = |member: &MemberHealth| {
        member.last_check.is_some_and(|check| check.index > commit && check.agrees)
    };
    wait_for("a round in which all agree", || {
        node.handle().check_consistency().wait().ok()?;
        node.handle().health().members.iter().all(agrees).then_some(())
    });
}

#[test]
fn nodes_agree_despite_a_varying_field_before_and_after_a_restart() {
    let cluster = Cluster::new(3);
    let [first, _second, third] = cluster.start_all::<Visits, 3>();
    assert_eq!(first.client().visit().wait().unwrap(), 1);
    wait_for_agreement(&first);
    let third: Replicated<Visits> = cluster.upgrade(third);
    assert_eq!(third.client().visit().wait().unwrap(), 2);
    wait_for_agreement(&third);
}
