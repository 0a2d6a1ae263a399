//! One process of TiKV's raft-rs, with TiKV's raft-engine as its log on disk. raft-rs has neither a
//! loop nor a network, so those are ours. The program takes no snapshots, cannot restart, and only
//! serves calls at its first leader, all of which works in its favor.
//!
//! Tuning:
//!
//! * One proposal carries all waiting writes, and one ReadIndex at a time serves all waiting reads.
//! * A text travels as plain bytes. Other commands are serialized once, with postcard.
//! * Messages have any size, appends are batched, and many can be in flight.
//! * The leader sends no message just to announce a commit.
//! * The replica's thread writes to the sockets itself, and sleeps without spinning.
//! * The leader sends its entries before it fsyncs them, and a new commit index causes no fsync.
//! * raft-engine does not compress, and is never read, because recent entries stay in memory.
//! * The first replica has a short election timeout and the others a long one, so the leader stays.

mod disk;
mod network;
mod replica;

use crate::replica::{Input, Replica, Shared};
use common::{Arguments, Command, Encoded, Outcome, Result, Service, new_call, serve};
use crossbeam_channel::{Sender, unbounded};
use std::sync::{Arc, Mutex};
use std::thread;

/// If the replica's thread has failed, sending a call to it drops the caller, which fails the call.
struct RaftRs {
    inputs: Sender<Input>,
    shared: Arc<Mutex<Shared>>,
}

impl Service for RaftRs {
    type Write = Outcome;
    type Read = Outcome;

    fn leader(&self) -> Result<Option<usize>> {
        Ok(self.shared.lock().unwrap().leader)
    }

    fn applied(&self) -> Result<u64> {
        Ok(self.shared.lock().unwrap().data.writes)
    }

    fn begin_write(&self, command: Command) -> Outcome {
        let (caller, outcome) = new_call();
        let _ = self.inputs.send(Input::Write(Encoded::new(command), caller));
        outcome
    }

    fn finish_write(&self, write: Outcome) -> Result<()> {
        write.wait()
    }

    fn begin_read(&self) -> Outcome {
        let (caller, outcome) = new_call();
        let _ = self.inputs.send(Input::Read(caller));
        outcome
    }

    fn finish_read(&self, barrier: Outcome) -> Result<String> {
        barrier.wait()?;
        Ok(self.shared.lock().unwrap().data.latest.clone())
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse()?;
    let (inputs, waiting) = unbounded();
    network::listen(arguments.address_of(arguments.id), inputs.clone())?;
    let shared = Arc::<Mutex<Shared>>::default();
    let replica = Replica::new(&arguments, shared.clone())?;
    thread::spawn(move || replica.run(&waiting).expect("the replica failed"));
    serve(&arguments.control_address, &RaftRs { inputs, shared })
}
