//! Compares the linearizability checker with one that tries every order.

use little_raft_simulator::Random;
use little_raft_simulator::linearizability::{Call, Linearizability, Model, check};
use rand::{RngExt, SeedableRng};

#[derive(Clone, Copy, Debug)]
enum Operation {
    Write(u8),
    Read(u8),
    CompareAndSwap { old: u8, new: u8, succeeds: bool },
}
use Operation::{CompareAndSwap, Read, Write};

struct Register;

impl Model for Register {
    type State = u8;
    type Operation = Operation;

    fn initial(&self) -> u8 {
        0
    }

    fn apply(&self, state: &u8, operation: &Operation) -> Option<u8> {
        match *operation {
            Write(value) => Some(value),
            Read(value) => (value == *state).then_some(value),
            CompareAndSwap { old, new, succeeds: true } => (old == *state).then_some(new),
            CompareAndSwap { old, .. } => (old != *state).then_some(*state),
        }
    }

    fn only_reads(&self, operation: &Operation) -> bool {
        matches!(operation, Read(_) | CompareAndSwap { succeeds: false, .. })
    }
}

type History = Vec<Call<Operation>>;

/// Tries every order of the calls that are not linearized yet. This is slow, but simple.
fn is_explained(history: &History, linearized: u32, state: u8) -> bool {
    let is_open = |index: &usize| linearized & 1 << index == 0;
    let open: Vec<usize> = (0..history.len()).filter(is_open).collect();
    let first_return = open.iter().filter_map(|index| history[*index].returned).min();
    let Some(first_return) = first_return else { return true };
    for index in open {
        let call = &history[index];
        if call.invoked < first_return
            && let Some(state) = Register.apply(&state, &call.operation)
            && is_explained(history, linearized | 1 << index, state)
        {
            return true;
        }
    }
    false
}

fn random_history(random: &mut Random) -> History {
    let mut history = Vec::new();
    for number in 0..random.random_range(1..9) {
        let old = random.random_range(0..3);
        let new = random.random_range(0..3);
        let operation = match random.random_range(0..4) {
            0 => Write(new),
            1 => CompareAndSwap { old, new, succeeds: random.random() },
            _ => Read(new),
        };
        // No two events have the same time.
        let invoked = random.random_range(0..20) * 100 + 2 * number;
        let mut returned = None;
        if random.random_ratio(5, 6) {
            returned = Some(invoked + 1 + 100 * random.random_range(0..8));
        }
        history.push(Call { operation, invoked, returned });
    }
    history
}

fn verdict(is_linearizable: bool) -> Linearizability {
    if is_linearizable { Linearizability::Linearizable } else { Linearizability::NotLinearizable }
}

#[test]
fn agrees_with_trying_every_order() {
    let mut random = Random::seed_from_u64(7);
    let mut linearizable = 0;
    for _ in 0..20_000 {
        let history = random_history(&mut random);
        let expected = is_explained(&history, 0, 0);
        assert_eq!(check(&Register, &history, 1_000_000), verdict(expected), "{history:?}");
        linearizable += usize::from(expected);
    }
    assert!((1_000..19_000).contains(&linearizable), "too few of one kind: {linearizable}");
}

#[test]
fn a_read_of_an_old_value_is_found() {
    let call = |operation, invoked, returned| Call { operation, invoked, returned: Some(returned) };
    let mut history = vec![call(Write(1), 0, 1), call(Write(2), 2, 3), call(Read(1), 4, 5)];
    assert_eq!(check(&Register, &history, 1_000), Linearizability::NotLinearizable);
    history[2].invoked = 2;
    assert_eq!(check(&Register, &history, 1_000), Linearizability::Linearizable);
    assert_eq!(check(&Register, &history, 1), Linearizability::Undecided);
}
