//! `check_upgrade` finds the changes to a program that are unsafe in a rolling upgrade.

use crate::seats::{four, three, three_by_mistake, two};
use little_raft_methods::check::{Check, check, check_upgrade};
use little_raft_methods::{Service, now, replicated, version};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::time::{Duration, SystemTime};

/// The message must contain each of these texts.
fn finds<Old: Service, New: Service>(texts: &[&str]) {
    let panic = catch_unwind(|| check_upgrade::<Old, New>(0..1_000)).expect_err("it must fail");
    let error = panic.downcast_ref::<String>().expect("the panic has a text");
    for text in texts {
        assert!(error.contains(text), "it does not say {text:?}:\n{error}");
    }
}

#[test]
fn a_rule_may_change_with_the_version() {
    check_upgrade::<two::Seats, three::Seats>(0..1_000);
    check_upgrade::<three::Seats, four::Seats>(0..1_000);
    check::<four::Seats>(0..100);
}

#[test]
fn a_rule_that_changes_too_early_is_found() {
    finds::<two::Seats, three_by_mistake::Seats>(&[
        "`Seats::hold` diverges during the upgrade.",
        "\n    (node 2 restarts with the new program)\n",
        "  node 1 returns false,\n",
        "  node 2 returns true\n",
        "#[replicated(version = 2)]",
    ]);
}

/// Counts customers. The new program also counts their visits.
macro_rules! visits {
    ($module:ident, $is_counted:expr $(, #[$attribute:meta])?) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Customers {
                customers: BTreeMap<String, u32>,
                $(#[$attribute])?
                visits: u32,
            }

            #[derive(Debug, Serialize, Deserialize)]
            pub struct Visit {
                customer: u32,
                #[serde(default, skip_serializing_if = "is_zero")]
                number: u32,
            }

            #[replicated(version = 2)]
            impl Customers {
                pub fn visit(&mut self, customer: &str) -> Visit {
                    let next = self.customers.len() as u32;
                    let customer = *self.customers.entry(customer.to_string()).or_insert(next);
                    self.visits += u32::from($is_counted);
                    Visit { customer, number: 0 }
                }

                pub fn reset(&mut self) -> u32 {
                    std::mem::take(&mut self.visits)
                }
            }
        }
    };
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

visits!(with_field, version() >= 2, #[serde(default, skip_serializing_if = "is_zero")]);
visits!(with_field_too_early, true, #[serde(default, skip_serializing_if = "is_zero")]);
visits!(without_default, version() >= 2);

mod without_field {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Customers {
        customers: BTreeMap<String, u32>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    pub struct Visit {
        customer: u32,
    }

    #[replicated]
    impl Customers {
        pub fn visit(&mut self, customer: &str) -> Visit {
            let next = self.customers.len() as u32;
            Visit { customer: *self.customers.entry(customer.to_string()).or_insert(next) }
        }

        pub fn forget(&mut self, customer: &str) {
            self.customers.remove(customer);
        }
    }
}

#[test]
fn fields_and_methods_may_come_and_go() {
    check_upgrade::<without_field::Customers, with_field::Customers>(0..1_000);
}

#[test]
fn a_new_field_that_is_written_too_early_is_found() {
    finds::<without_field::Customers, with_field_too_early::Customers>(&[
        "`Customers` cannot be loaded by the other program.",
        "\n    (node 2 restarts with the new program)\n    visit(\"",
        "it has a field `visits` that this program lacks",
        "or writes a new field, have it check the cluster",
    ]);
}

mod one_price {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Laundry {
        machine: Machine,
    }

    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    pub struct Machine {
        price: u32,
    }

    #[replicated]
    impl Laundry {
        pub fn install(&mut self, machine: Machine) {
            self.machine = machine;
        }
    }
}

mod two_prices {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Laundry {
        machine: Machine,
    }

    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    pub struct Machine {
        price: u32,
        #[serde(default)]
        price_at_night: Option<u32>,
    }

    #[replicated]
    impl Laundry {
        pub fn install(&mut self, machine: Machine) {
            self.machine = machine;
        }
    }
}

#[test]
fn a_new_field_of_an_argument_that_is_kept_too_early_is_found() {
    finds::<one_price::Laundry, two_prices::Laundry>(&["price_at_night"]);
}

#[test]
fn a_new_field_without_a_default_is_found() {
    finds::<without_field::Customers, without_default::Customers>(&[
        "`Customers` cannot be loaded by the other program.",
        "missing field `visits`",
        "a new field needs `#[serde(default)]`",
    ]);
}

/// Guests may say their number. The programs differ in what they do with it.
macro_rules! guests {
    ($module:ident, $name:expr) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Guests {
                guests: BTreeMap<String, Option<u32>>,
            }

            #[derive(Serialize, Deserialize)]
            pub struct Guest {
                pub code: String,
                pub number: Option<u32>,
            }

            #[replicated]
            impl Guests {
                pub fn enter(&mut self, guest: Guest) -> bool {
                    let Guest { code, number } = guest;
                    code == "summer-28" && self.guests.insert(code, number).is_none()
                }

                pub fn number(&self, code: &str) -> u32 {
                    let number: fn(Option<u32>) -> u32 = $name;
                    self.guests.get(code).map_or(0, |known| number(*known))
                }
            }
        }
    };
}

guests!(careful, Option::unwrap_or_default);
guests!(careless, |number| number.expect("each guest has a number"));
guests!(surprised, |number| number.map_or(0, |_| panic!("no guest has a number")));

/// Compares a program with the careful one. There is one example, a guest without a number.
fn finds_with_example<New: Service>(text: &str) {
    let guest = careful::Guest { code: "summer-28".to_string(), number: None };
    let check = Check::<New>::new().example("enter", (guest,));
    let panic = catch_unwind(|| check.run_upgrade::<careful::Guests>(0..200)).unwrap_err();
    let error = panic.downcast_ref::<String>().unwrap();
    assert!(error.contains(text), "{error}");
}

#[test]
fn examples_are_used_for_both_programs() {
    check_upgrade::<careful::Guests, careless::Guests>(0..200);
    finds_with_example::<careless::Guests>("panics: each guest has a number");
}

#[test]
fn a_rule_about_a_field_that_is_none_in_the_only_example_is_found() {
    check_upgrade::<careful::Guests, surprised::Guests>(0..200);
    finds_with_example::<surprised::Guests>("panics: no guest has a number");
}

/// Alarms that ring for a while. The programs differ in how they end.
macro_rules! alarms {
    ($module:ident, $version:literal, $late:expr $(, #[$timer:meta])?) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Alarms {
                until: BTreeMap<u8, SystemTime>,
            }

            #[replicated(version = $version)]
            impl Alarms {
                pub fn ring(&mut self, alarm: u8) -> usize {
                    self.until.insert(alarm, now() + Duration::from_secs(60));
                    self.until.len()
                }

                #[allow(dead_code)] // One program has no timer.
                fn next_end(&self) -> Option<SystemTime> {
                    self.until.values().min().map(|until| *until + $late)
                }

                $(#[$timer])?
                #[allow(dead_code)]
                fn end(&mut self) {
                    self.until.retain(|_, until| *until + $late > now());
                }
            }
        }
    };
}

alarms!(without_timer, 1, Duration::ZERO);
alarms!(with_timer, 1, Duration::ZERO, #[call_at(next_end)]);
alarms!(with_later_timer, 1, Duration::from_secs(60), #[call_at(next_end)]);
alarms!(with_version, 2, Duration::from_secs(if version() >= 2 { 60 } else { 0 }), #[call_at(next_end)]);

#[test]
fn a_timer_may_be_new_or_change_with_the_version() {
    check_upgrade::<without_timer::Alarms, with_timer::Alarms>(0..1_000);
    check_upgrade::<with_timer::Alarms, with_version::Alarms>(0..1_000);
}

#[test]
fn a_timer_that_changes_too_early_is_found() {
    finds::<with_timer::Alarms, with_later_timer::Alarms>(&[
        "diverges during the upgrade.",
        "node 1 first fires the timer end,",
        "node 2 first fires no timer",
    ]);
}

/// Holds that end after a minute, perhaps with a second timer that is due earlier.
macro_rules! holds {
    ($module:ident, $($more:tt)*) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Hold {
                since: Option<SystemTime>,
                is_reminded: bool,
            }

            #[replicated]
            impl Hold {
                pub fn begin(&mut self) -> SystemTime {
                    *self.since.get_or_insert_with(now)
                }

                fn ends_at(&self) -> Option<SystemTime> {
                    Some(self.since? + Duration::from_secs(60))
                }

                #[call_at(ends_at)]
                fn end(&mut self) {
                    *self = Hold::default();
                }

                $($more)*
            }
        }
    };
}

holds!(one_timer,);
holds! {
    two_timers,
    fn reminds_at(&self) -> Option<SystemTime> {
        self.since.filter(|_| !self.is_reminded)
    }

    #[call_at(reminds_at)]
    fn remind(&mut self) {
        self.is_reminded = true;
    }
}

#[test]
fn a_new_timer_does_not_hold_up_an_old_one_during_the_upgrade() {
    check_upgrade::<one_timer::Hold, two_timers::Hold>(0..300);
}

/// The rule depends on a text that nobody guesses.
macro_rules! codes {
    ($module:ident, $version:literal, $value:expr) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Codes {
                sum: u32,
            }

            #[replicated(version = $version)]
            impl Codes {
                pub fn redeem(&mut self, code: &str) -> u32 {
                    self.sum += if code == "summer-28" { $value } else { 1 };
                    self.sum
                }
            }
        }
    };
}

codes!(ten, 1, 10);
codes!(twenty, 2, if version() >= 2 { 20 } else { 10 });

#[test]
fn a_test_that_does_not_reach_the_new_rule_says_so() {
    finds::<ten::Codes, twenty::Codes>(&[
        "`Codes` behaved the same with version 1 and version 2",
        "Give an example",
        "15 January 2027",
    ]);
    let check = Check::<twenty::Codes>::new().example("redeem", ("summer-28",));
    check.run_upgrade::<ten::Codes>(0..100);
}

/// The fee for each kind of vehicle.
macro_rules! garage {
    ($module:ident, $version:literal, $($vehicle:ident => $fee:expr),*) => {
        mod $module {
            use super::*;

            #[derive(Serialize, Deserialize)]
            pub enum Vehicle {
                $($vehicle),*
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Garage {
                income: u32,
            }

            #[replicated(version = $version)]
            impl Garage {
                pub fn park(&mut self, vehicle: Vehicle) {
                    self.income += match vehicle {
                        $(Vehicle::$vehicle => $fee),*
                    };
                }
            }
        }
    };
}

garage!(cars, 1, Car => 2);
garage!(vans, 2, Car => 2, Van => if version() >= 2 { 5 } else { 2 });
garage!(vans_too_late, 2, Car => 2, Van => if version() >= 2 { 5 } else { unreachable!() });

#[test]
fn a_new_variant_may_arrive_before_the_cluster_version_changes() {
    check_upgrade::<cars::Garage, vans::Garage>(0..100);
    finds::<cars::Garage, vans_too_late::Garage>(&[
        "`Garage::park` panics",
        "but the old cluster version",
    ]);
}

/// Two programs that return or keep the same bytes, in another order.
macro_rules! anagrams {
    ($old:ident, $new:ident, $type:ty, $before:expr, $after:expr) => {
        anagrams!($old, $type, $before);
        anagrams!($new, $type, $after);
    };
    ($module:ident, $type:ty, $value:expr) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Returns {
                calls: u32,
            }

            #[replicated]
            impl Returns {
                pub fn get(&mut self) -> $type {
                    self.calls += 1;
                    $value
                }
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Keeps {
                value: $type,
            }

            #[replicated]
            impl Keeps {
                pub fn set(&mut self) {
                    self.value = $value;
                }
            }
        }
    };
}

anagrams!(pair, swapped_pair, (u32, u32), (1, 2), (2, 1));
anagrams!(twelve, twenty_one, u32, 12, 21);
anagrams!(list, reversed_list, Vec<u32>, vec![1, 2, 3], vec![3, 2, 1]);

#[test]
fn a_result_with_its_parts_in_another_order_is_found() {
    finds::<pair::Returns, swapped_pair::Returns>(&["returns (1, 2)", "returns (2, 1)"]);
    finds::<twelve::Returns, twenty_one::Returns>(&["returns 12", "returns 21"]);
    finds::<list::Returns, reversed_list::Returns>(&["returns [1, 2, 3]", "returns [3, 2, 1]"]);
}

#[test]
fn a_state_with_its_parts_in_another_order_is_found() {
    let headline = "`Keeps` has diverged after the upgrade.";
    finds::<pair::Keeps, swapped_pair::Keeps>(&[headline]);
    finds::<twelve::Keeps, twenty_one::Keeps>(&[headline]);
    finds::<list::Keeps, reversed_list::Keeps>(&[headline]);
}

/// Notes, to which the second release adds a column of stars. Using that too early panics.
macro_rules! notes {
    ($module:ident, [$($option:tt)*], $has_stars:expr, $($item:tt)*) => {
        mod $module {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Notes {
                texts: Vec<String>,
                stars: Option<Vec<u8>>,
            }

            #[replicated($($option)*)]
            impl Notes {
                pub fn add(&mut self, text: &str) {
                    self.texts.push(text.into());
                    if $has_stars {
                        self.stars.as_mut().expect("no such column").push(1);
                    }
                }

                $($item)*
            }
        }
    };
}

macro_rules! migrated_notes {
    ($module:ident, $has_stars:expr, $limit:expr) => {
        notes! {
            $module, [version = 2, migrate = Self::migrate], $has_stars,

            pub fn stars(&self) -> usize {
                self.stars.as_ref().expect("no such column").len()
            }

            fn migrate(&mut self, _version: u32) -> little_raft_methods::StoreResult<()> {
                if self.texts.len() > $limit {
                    return Err("there are too many notes".into());
                }
                self.stars = Some(vec![0; self.texts.len()]);
                Ok(())
            }
        }
    };
}

notes!(plain, [], false,);
migrated_notes!(starred, version() >= 2, 1_000);
migrated_notes!(starred_too_early, true, 1_000);
migrated_notes!(starred_if_few, version() >= 2, 2);
notes! {
    starred_by_timer, [version = 2], version() >= 2,

    fn next_column(&self) -> Option<SystemTime> {
        (version() >= 2 && self.stars.is_none()).then_some(SystemTime::UNIX_EPOCH)
    }

    #[call_at(next_column)]
    fn add_column(&mut self) {
        self.stars = Some(vec![0; self.texts.len()]);
    }
}

#[test]
fn a_migration_runs_before_the_methods_that_need_it() {
    check_upgrade::<plain::Notes, starred::Notes>(0..100);
    check::<starred::Notes>(0..10);
}

/// This fails if the node lets a call overtake a timer that the new version has made due.
#[test]
fn a_timer_of_the_new_version_runs_before_a_call_in_the_same_entry() {
    check_upgrade::<plain::Notes, starred_by_timer::Notes>(0..100);
}

#[test]
fn a_method_that_needs_the_migration_too_early_is_found() {
    finds::<plain::Notes, starred_too_early::Notes>(&["`Notes::add`", "no such column"]);
}

#[test]
fn a_migration_that_fails_on_old_data_is_found() {
    finds::<plain::Notes, starred_if_few::Notes>(&["cannot be migrated", "too many notes"]);
}
