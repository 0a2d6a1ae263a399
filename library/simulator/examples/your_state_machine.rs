//! How to test your own state machine, with a bank as the example.
//!
//! ```text
//! cargo run --release -p little_raft_simulator --example your_state_machine -- 1000
//! ```
//!
//! runs a thousand seeds. Copy this file, swap in your own types, and keep it as a test.

use little_raft::{ReplicaID, Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_simulator::{
    Counters, MemoryStorage, ProposalOutcome, Random, Simulation, Subject,
};
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// The transition that we replicate: a transfer from one account to another.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Transfer {
    number: u64,
    from: usize,
    to: usize,
    amount: u64,
}

impl StateMachineTransition for Transfer {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.number
    }
}

/// The opening balance of each account.
const INITIAL_BALANCE: u64 = 100;

/// The state machine: accounts that are never overdrawn.
#[derive(Clone, Debug)]
pub struct Bank {
    accounts: [u64; 4],
    /// How many transfers have succeeded.
    transfers: u64,
}

impl Bank {
    fn new() -> Bank {
        Bank { accounts: [INITIAL_BALANCE; 4], transfers: 0 }
    }

    fn total(&self) -> u64 {
        self.accounts.iter().sum()
    }
}

impl StateMachine<Transfer, Bank> for Bank {
    fn register_transition_state(&mut self, _: u64, _: TransitionState) {}

    fn apply_transition(&mut self, transfer: Transfer) {
        // A panic here would stop every replica, so we ignore a transfer with an unknown account.
        if transfer.from.max(transfer.to) >= self.accounts.len() {
            return;
        }
        let balance = self.accounts[transfer.from];
        if transfer.amount > 0 && transfer.amount <= balance {
            self.accounts[transfer.from] -= transfer.amount;
            self.accounts[transfer.to] += transfer.amount;
            self.transfers += 1;
        }
    }

    /// The simulator proposes the transitions. In production they come from here.
    fn get_pending_transitions(&mut self) -> Vec<Transfer> {
        Vec::new()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<Bank> {
        Snapshot {
            last_included_index: last_index,
            last_included_term: last_term,
            data: self.clone(),
        }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Bank>) {
        *self = snapshot.data;
    }
}

/// What the simulator tests, and what clients have seen.
#[derive(Debug, Default)]
pub struct Banks {
    storages: BTreeMap<ReplicaID, MemoryStorage<Transfer, Bank>>,
    /// For each read that has no answer yet, how many transfers had succeeded before it.
    reads: BTreeMap<u64, u64>,
    /// How many transfers have succeeded, as far as clients know.
    acknowledged: u64,
    wrong: Option<String>,
}

impl Subject for Banks {
    type Transition = Transfer;
    type Data = Bank;
    type Machine = Bank;
    type Storage = MemoryStorage<Transfer, Bank>;

    fn machine(&mut self, _: ReplicaID) -> Bank {
        Bank::new()
    }

    /// If you have a storage of your own, open it here.
    fn storage(&mut self, id: ReplicaID) -> Self::Storage {
        self.storages.entry(id).or_default().clone()
    }

    fn noop(&self) -> Transfer {
        Transfer { number: 0, from: 0, to: 0, amount: 0 }
    }

    fn transition(&mut self, number: u64, random: &mut Random) -> Transfer {
        Transfer {
            number: number + 1,
            from: random.random_range(0..4),
            to: random.random_range(0..4),
            amount: random.random_range(1..INITIAL_BALANCE),
        }
    }

    /// Replicas that applied the same transfers must return the same digest.
    fn digest(&self, bank: &Bank) -> u64 {
        let mut digest = bank.transfers;
        for balance in bank.accounts {
            digest = digest.wrapping_mul(1_000_003) + balance;
        }
        digest
    }

    fn ended(&mut self, _: Duration, _: u64, outcome: ProposalOutcome, bank: &Bank) {
        if outcome == ProposalOutcome::Applied {
            self.acknowledged = self.acknowledged.max(bank.transfers);
        }
    }

    fn read(&mut self, _: Duration, number: u64) {
        self.reads.insert(number, self.acknowledged);
    }

    fn ready(&mut self, _: Duration, number: u64, bank: &Bank) {
        let acknowledged = self.reads.remove(&number).unwrap_or_default();
        if bank.transfers < acknowledged {
            let seen = bank.transfers;
            self.wrong = Some(format!("a read sees {seen} of {acknowledged} transfers"));
        }
        if bank.total() != 4 * INITIAL_BALANCE {
            self.wrong = Some(format!("the total is wrong: {bank:?}"));
        }
    }

    fn verdict(&mut self) -> Result<u64, String> {
        match self.wrong.take() {
            None => Ok(0),
            Some(wrong) => Err(wrong),
        }
    }
}

/// Runs `seeds`, and adds up their counters.
///
/// # Errors
/// The first seed that violates an invariant, and how.
pub fn run(seeds: std::ops::Range<u64>) -> Result<Counters, String> {
    let mut total = Counters::default();
    for seed in seeds {
        let mut simulation = Simulation::new(Banks::default(), seed);
        simulation.run_caught().map_err(|violation| format!("seed {seed} violates {violation}"))?;
        total.add(simulation.counters());
    }
    Ok(total)
}

fn main() -> Result<(), String> {
    let mut seeds = 200;
    if let Some(argument) = std::env::args().nth(1) {
        seeds = argument.parse().map_err(|_| "give the number of seeds, such as 200")?;
    }
    let counters = run(0..seeds)?;
    print!("{counters}");
    println!("all invariants hold with {seeds} seeds");
    Ok(())
}

#[test]
fn the_example_violates_no_invariant_and_is_really_tested() {
    let counters = run(0..60).expect("all invariants hold");
    for (name, count) in counters.all() {
        let is_needed = ["acknowledged", "snapshots_sent", "restarts", "reads_ready"];
        assert!(count > 0 || !is_needed.contains(&name), "never in all these runs: {name}");
    }
}
