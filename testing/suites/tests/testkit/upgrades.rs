//! Two releases of a `State`.

use little_raft_cluster::{Handle, State};
use little_raft_testkit::{Simulation, is_upgraded, simulate, unique_id};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Old {
    balance: u32,
}

#[derive(Debug, Serialize, Deserialize)]
enum OldCommand {
    Deposit(u32),
}

impl State for Old {
    type Command = OldCommand;
    type Outcome = ();

    fn apply(&mut self, OldCommand::Deposit(amount): OldCommand) {
        self.balance += amount;
    }
}

/// It has a new field, a new command and a wider number. Large deposits now cost a fee.
#[derive(Clone, Default, Serialize, Deserialize)]
struct New {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gifts: Vec<u64>,
    balance: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum NewCommand {
    Give(u64),
    Deposit(u64),
}

impl State for New {
    type Command = NewCommand;
    type Outcome = ();

    fn apply(&mut self, command: NewCommand) {
        match command {
            NewCommand::Give(amount) => self.gifts.push(amount),
            NewCommand::Deposit(amount) => self.balance += amount - amount / 100,
        }
    }
}

fn upgrade(amount: u32, may_give: fn() -> bool) -> Simulation<Handle<New>, New> {
    simulate(Old::default())
        .client(move |replica| _ = replica.submit(OldCommand::Deposit(amount)).wait())
        .upgrade_to(simulate(New::default()))
        .client(move |replica| {
            let command = if may_give() { NewCommand::Give } else { NewCommand::Deposit };
            let _ = replica.submit(command(amount.into())).wait();
        })
        .seeds(0..3)
}

#[test]
fn a_new_command_with_a_new_field_passes_in_any_group() {
    for (voters, learners) in [(1, 0), (1, 1), (3, 0)] {
        upgrade(10, is_upgraded).voters(voters).learners(learners).run();
    }
}

#[test]
fn a_new_command_that_is_used_during_the_rollout_is_found() {
    let failure = upgrade(10, || true).try_run().unwrap_err();
    assert_eq!(failure.check, "each release can read what the group has written");
}

#[test]
fn a_changed_rule_is_found() {
    assert_eq!(upgrade(100, is_upgraded).try_run().unwrap_err().check, "replicas agree");
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue<const IS_REVERSED: bool> {
    jobs: Vec<u64>,
}

impl<const IS_REVERSED: bool> State for Queue<IS_REVERSED> {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, job: u64) {
        self.jobs.insert(if IS_REVERSED { 0 } else { self.jobs.len() }, job);
    }
}

#[test]
fn a_release_that_only_changes_an_order_is_found() {
    let simulation = simulate(Queue::<false>::default())
        .client(|replica| _ = replica.submit(unique_id()).wait())
        .upgrade_to(simulate(Queue::<true>::default()))
        .client(|replica| _ = replica.submit(unique_id()).wait());
    assert_eq!(simulation.seeds(0..3).try_run().unwrap_err().check, "replicas agree");
}
