use little_raft_cluster::State;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Show {
    pub(crate) seats: usize,
    /// The seat that each order has got.
    pub(crate) sold: BTreeMap<String, usize>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Buy { order: String },
}

impl Show {
    pub(crate) fn new(seats: usize) -> Show {
        Show { seats, ..Show::default() }
    }

    pub(crate) fn free_seats(&self) -> usize {
        self.seats - self.sold.len()
    }
}

impl State for Show {
    type Command = Command;
    /// The number of the seat, or `None` if the show is sold out.
    type Outcome = Option<usize>;

    fn apply(&mut self, command: Command) -> Option<usize> {
        let Command::Buy { order } = command;
        if !self.sold.contains_key(&order) && self.free_seats() > 0 {
            self.sold.insert(order.clone(), self.sold.len() + 1);
        }
        self.sold.get(&order).copied()
    }
}
