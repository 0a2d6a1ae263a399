//! The controller under faults.

use leases::{Command, Controller, LEASE, Leases};
use little_raft_cluster::{Handle, Leadership, Pending};
use little_raft_testkit::{Simulation, block_on, bookkeeping, elapsed, process_memory, simulate};
use little_raft_testkit::{random, sleep};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

/// Until when each worker believes that it has its lease.
type Workers = BTreeMap<u64, Duration>;

fn send_heartbeats(replica: &Handle<Leases>) {
    let Some(leadership) = replica.leadership() else { return };
    // Now and then, the workers stay silent for about as long as a lease lasts.
    if random(0..10) == 0 {
        sleep(LEASE);
    }
    let controller = process_memory::<Controller>();
    if bookkeeping(|workers: &mut Workers| workers.len()) < 2
        && let Ok(id) = replica.submit(Command::Grant).wait()
    {
        bookkeeping(|workers: &mut Workers| workers.insert(id, Duration::ZERO));
    }
    for id in bookkeeping(|workers: &mut Workers| workers.clone()).into_keys() {
        let sent_at = elapsed();
        let renewal = block_on(controller.renew(replica, &leadership, id, sent_at));
        bookkeeping(|workers: &mut Workers| match renewal {
            Ok(true) => _ = workers.insert(id, sent_at + LEASE),
            Ok(false) => workers.retain(|other, until| *other != id || *until > elapsed()),
            Err(_) => {}
        });
    }
}

type Submit = fn(&Handle<Leases>, &Leadership, Command) -> Pending<u64>;

fn simulation(submit: Submit) -> Simulation<Handle<Leases>, Leases> {
    simulate(Leases::default())
        .client(send_heartbeats)
        .task(move |replica| {
            let Some(leadership) = replica.leadership() else { return };
            let controller = process_memory::<Controller>();
            let find = |leases: &Leases| controller.overdue(&leadership, leases, elapsed());
            for id in replica.read_stale(find).unwrap_or_default() {
                drop(submit(replica, &leadership, Command::Expire(id)));
            }
        })
        .invariant(|leases| {
            for (id, until) in bookkeeping(|workers: &mut Workers| workers.clone()) {
                assert!(until <= elapsed() || leases.ids.contains(&id), "lease {id} ended early");
            }
        })
        .eventually(|leases| assert!(leases.ids.is_empty()))
}

#[test]
fn no_lease_ends_early() {
    simulation(Handle::submit_as_leader).run();
}

#[test]
fn a_plain_submit_ends_a_lease_early() {
    let failure = simulation(|replica, _, command| replica.submit(command)).try_run().unwrap_err();
    assert!(failure.to_string().contains("ended early"), "{failure}");
}

#[test]
fn each_start_of_a_process_has_a_memory_of_its_own() {
    let has_run = || process_memory::<Cell<bool>>().replace(true);
    simulate(Leases::default())
        .client(|replica| _ = replica.submit(Command::Grant).wait())
        .task(move |_| {
            let is_first = !has_run();
            assert!(has_run());
            bookkeeping(|starts: &mut usize| *starts += usize::from(is_first));
        })
        .eventually(|_| assert!(bookkeeping(|starts: &mut usize| *starts > 3)))
        .seeds(0..2)
        .run();
}
