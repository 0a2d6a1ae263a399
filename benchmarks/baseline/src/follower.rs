//! A follower stores one batch after the other, and acknowledges each with a byte.

use crate::batch::Batch;
use crate::disk::Disk;
use common::Result;
use std::io::{BufReader, Write};
use std::net::TcpListener;

/// Returns when the leader is gone.
pub fn run(address: &str, mut disk: Disk) -> Result<()> {
    let (leader, _) = TcpListener::bind(address)?.accept()?;
    leader.set_nodelay(true)?;
    let mut leader = BufReader::new(leader);
    let mut batch = Batch::default();
    while batch.read_from(&mut leader).is_ok() {
        disk.store(&batch)?;
        leader.get_mut().write_all(&[1])?;
    }
    Ok(())
}
