//! Turns any bytes into faulty input, and checks what the library makes of that. The tests of this
//! package draw the bytes at random, and `testing/fuzz` lets a fuzzer choose them.
//!
//! Each function panics if it finds a fault. Apart from the timeouts of an `Endpoint`, the same bytes
//! always have the same effect. With `TRACE=1`, it prints what happens.

// `input` takes choices from the bytes, and `invent` makes up messages that nearly fit the replica's
// state. `world` runs a real host on a simulated system, and `peers` plays the other machines.

/// Prints a line if the environment has `TRACE`.
macro_rules! trace {
    ($($text:tt)+) => { if *$crate::input::IS_TRACED { eprintln!($($text)+) } };
}

mod codec;
mod endpoint;
mod files;
mod input;
mod invent;
mod packets;
mod peers;
mod subjects;
mod world;

pub use codec::try_codec;
pub use endpoint::try_endpoint;
pub use files::try_files;
pub use packets::try_packets;
pub use world::Reach;

/// The fuzzer's target `packets`. One input in eight goes to an `Endpoint`, and the others to a `Host`.
pub fn try_host_or_endpoint(bytes: &[u8]) -> Reach {
    match bytes {
        [224..=255, ..] => try_endpoint(bytes),
        _ => try_packets(bytes),
    }
}
