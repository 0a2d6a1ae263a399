//! The leader sends a batch to both followers, stores it, and waits for the faster of them.

use crate::Call;
use crate::batch::Batch;
use crate::disk::Disk;
use common::{Arguments, Result, receive};
use crossbeam_channel::Receiver;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

const FOLLOWERS: [usize; 2] = [2, 3];

pub fn run(arguments: &Arguments, mut disk: Disk, waiting: &Receiver<Call>) -> Result<()> {
    let mut followers = Followers::connect(arguments)?;
    let mut batch = Batch::default();
    while let Some(first) = receive(waiting) {
        let mut calls = vec![first];
        calls.extend(waiting.try_iter());
        let writes = calls.iter().filter_map(|call| call.write.as_ref());
        batch.fill(writes.map(|write| write.bytes.as_slice()));
        followers.send(&batch)?;
        disk.store(&batch)?;
        followers.wait_for_one()?;
        for call in calls {
            call.caller.succeed();
        }
    }
    Ok(())
}

struct Followers {
    streams: [TcpStream; 2],
    /// How many batches each follower has acknowledged.
    acknowledged: [usize; 2],
    /// How many batches were sent.
    sent: usize,
}

impl Followers {
    fn connect(arguments: &Arguments) -> Result<Followers> {
        let streams = FOLLOWERS.map(|id| connect_when_listening(arguments.address_of(id)));
        for stream in &streams {
            stream.set_nodelay(true)?;
        }
        Ok(Followers { streams, acknowledged: [0; 2], sent: 0 })
    }

    fn send(&mut self, batch: &Batch) -> Result<()> {
        for stream in &mut self.streams {
            stream.write_all(batch.frame())?;
        }
        self.sent += 1;
        Ok(())
    }

    fn wait_for_one(&mut self) -> Result<()> {
        while !self.acknowledged.contains(&self.sent) {
            let mut sockets =
                self.streams.each_ref().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
            poll(&mut sockets, PollTimeout::NONE)?;
            for (index, mut stream) in self.streams.iter().enumerate() {
                if sockets[index].any() == Some(true) {
                    match stream.read(&mut [0; 64])? {
                        0 => return Err("a follower closed its connection".into()),
                        count => self.acknowledged[index] += count,
                    }
                }
            }
        }
        Ok(())
    }
}

fn connect_when_listening(address: &str) -> TcpStream {
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(_) => thread::sleep(Duration::from_millis(20)),
        }
    }
}
