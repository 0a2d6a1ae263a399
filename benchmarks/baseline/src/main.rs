//! The baseline: one of three processes that store data without consensus.
//!
//! The first process batches whatever calls are waiting, and each process writes the batch to its
//! disk with one fsync. The calls succeed once the first process and one other have it. There is no
//! log, no term and no election. A read is the same round trip without the fsync.
//!
//! Tuning:
//!
//! * Nothing is checksummed, decoded or applied.
//! * Each process does all its work on one thread, which sleeps without spinning.
//! * The file is allocated in advance, and never grows.

mod batch;
mod disk;
mod follower;
mod leader;

use crate::disk::Disk;
use common::{
    Arguments, Caller, Command, Data, Encoded, Outcome, Result, Service, new_call, serve,
};
use crossbeam_channel::{Sender, unbounded};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;

const LEADER: usize = 1;

/// How many writes this process has on its disk.
static STORED: AtomicU64 = AtomicU64::new(0);

struct Call {
    /// `None` for a read.
    write: Option<Encoded>,
    caller: Caller,
}

struct Baseline {
    calls: Sender<Call>,
    /// Reads copy its text, as they do in the other systems.
    data: Data,
}

impl Baseline {
    fn begin(&self, write: Option<Encoded>) -> Outcome {
        let (caller, outcome) = new_call();
        // If the other thread has failed, this drops the caller, and so fails the call.
        let _ = self.calls.send(Call { write, caller });
        outcome
    }
}

impl Service for Baseline {
    type Write = Outcome;
    type Read = Outcome;

    fn leader(&self) -> Result<Option<usize>> {
        Ok(Some(LEADER))
    }

    fn applied(&self) -> Result<u64> {
        Ok(STORED.load(Relaxed))
    }

    fn begin_write(&self, command: Command) -> Outcome {
        self.begin(Some(Encoded::new(command)))
    }

    fn finish_write(&self, write: Outcome) -> Result<()> {
        write.wait()
    }

    fn begin_read(&self) -> Outcome {
        self.begin(None)
    }

    fn finish_read(&self, read: Outcome) -> Result<String> {
        read.wait()?;
        Ok(self.data.latest.clone())
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse()?;
    let control_address = arguments.control_address.clone();
    let disk = Disk::create(&arguments.dir)?;
    let (calls, waiting) = unbounded();
    thread::spawn(move || {
        let result = match arguments.id {
            LEADER => leader::run(&arguments, disk, &waiting),
            id => follower::run(arguments.address_of(id), disk),
        };
        result.expect("the baseline failed");
    });
    serve(&control_address, &Baseline { calls, data: Data::default() })
}
