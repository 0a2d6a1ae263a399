//! Seats that customers hold, in several versions. The rule is how many each may have.

#![allow(dead_code)] // No test needs all of them.

use little_raft_methods::{replicated, version};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

macro_rules! seats {
    ($module:ident, $version:literal, $limit:expr) => {
        pub mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Seats {
                held: BTreeMap<String, u32>,
            }

            #[replicated(version = $version)]
            impl Seats {
                pub fn hold(&mut self, customer: &str) -> bool {
                    let held = self.held.entry(customer.to_string()).or_default();
                    let is_allowed = *held < $limit;
                    *held += u32::from(is_allowed);
                    is_allowed
                }

                pub fn held(&self, customer: &str) -> u32 {
                    self.held.get(customer).copied().unwrap_or_default()
                }
            }
        }
    };
}

seats!(two, 1, 2);
seats!(three_by_mistake, 1, 3);
seats!(three, 2, if version() >= 2 { 3 } else { 2 });
seats!(only_three, 2, 3);
seats!(four, 3, [2, 3, 4][version().min(3) as usize - 1]);
