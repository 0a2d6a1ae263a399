//! Services with typical mistakes, which the simulator has to find, and without them.

mod services;
mod upgrades;
