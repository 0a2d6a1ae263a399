//! The service on which we test the node itself. It is a ledger with a timer, a blocking query, a
//! slow one and four releases, so that a run exercises all that a node does for a service. The second
//! release adds a method, the third a migration that fails, and the fourth corrects that.
//!
//! The simulator lives in `little_raft_node_simulator`. A seed repeats a run exactly:
//!
//! ```
//! use little_raft_node_simulator::simulator::{Cluster, Scenario};
//! use simulate_nodes::Ledger;
//!
//! let seed = 7;
//! Cluster::new(&mut Ledger, Scenario::draw(seed), seed).run().unwrap();
//! ```

mod rules;

pub use rules::Rules;

use little_raft_node::Service;
use little_raft_node_logic::simulation::untyped_arguments;
use little_raft_node_simulator::simulator::{Binary, Call, Random, Scenario, Workload};
use rand::RngExt;

macro_rules! ledger {
    ($module:ident, { $($methods:tt)* }, $version:literal, $($migrate:tt)*) => {
        #[allow(unreachable_pub)] // Only public methods can be called over the network.
        mod $module {
            use little_raft_node::{now, replicated, yield_to_writes};
            use serde::{Deserialize, Serialize};
            use std::task::Poll;
            use std::time::{Duration, SystemTime};

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Ledger {
                balance: u64,
                audit_at: Option<SystemTime>,
                /// The migration raises the fee, so a node that skips or repeats it returns
                /// different results.
                fee: u64,
            }

            #[replicated(version = $version, $($migrate)*)]
            impl Ledger {
                pub fn deposit(&mut self, amount: u64, _memo: String) -> u64 {
                    self.balance = self.balance.wrapping_mul(31).wrapping_add(amount + self.fee);
                    self.audit_at.get_or_insert(now() + Duration::from_millis(amount));
                    self.balance
                }

                $($methods)*

                fn next_audit(&self) -> Option<SystemTime> {
                    self.audit_at
                }

                #[call_at(next_audit)]
                fn audit(&mut self) {
                    self.balance ^= 1;
                    self.audit_at = None;
                }

                pub fn balance(&self) -> u64 {
                    self.balance
                }

                pub fn slow_balance(&self) -> u64 {
                    yield_to_writes();
                    self.balance
                }

                pub fn even_balance(&self) -> Poll<u64> {
                    if self.balance & 1 == 0 { Poll::Ready(self.balance) } else { Poll::Pending }
                }
            }
        }
    };
}

ledger!(old, {}, 1,);
ledger!(
    extended,
    {
        pub fn touch(&mut self) {}
    },
    1,
);
ledger!(
    new,
    {
        pub fn touch(&mut self) {}
    },
    2,
    migrate = |ledger, _| {
        ledger.fee += 1 + ledger.balance % 7;
        Ok(())
    }
);

/// Deposits into an account, and reads it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ledger;

impl Workload for Ledger {
    fn binaries(&self, scenario: &Scenario) -> Vec<Binary> {
        fn build<S: Service>(scenario: &Scenario) -> Binary {
            if scenario.is_durable { Binary::durable::<S>() } else { Binary::of::<S>() }
        }
        vec![
            build::<old::Ledger>(scenario),
            build::<extended::Ledger>(scenario),
            build::<new::Ledger>(scenario).with_broken_migration(),
            build::<new::Ledger>(scenario),
        ]
    }

    fn next_call(&mut self, random: &mut Random) -> Option<Call> {
        let query = |method| Call {
            method,
            text: format!("{method}()"),
            arguments: untyped_arguments(&()),
            is_command: false,
        };
        Some(match random.random_range(0..10) {
            0 => Call { is_command: true, ..query("touch") },
            1..6 => {
                let length = if random.random_ratio(1, 30) { 5_000 } else { 5 };
                let values = (random.random_range(1..2_000_u64), "x".repeat(length));
                let arguments = untyped_arguments(&values);
                Call {
                    method: "deposit",
                    text: format!("deposit({}, ..)", values.0),
                    arguments,
                    is_command: true,
                }
            }
            6..9 if random.random_ratio(1, 10) => query("slow_balance"),
            6..9 => query("balance"),
            _ => query("even_balance"),
        })
    }
}
