//! The file to which a process writes its batches.

use crate::STORED;
use crate::batch::Batch;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// Writes wrap around at this size. It is twice a batch of 256 writes of 64 KB.
const FILE_BYTES: usize = 32 << 20;
/// We fill the file in the same pieces as the library fills its segments.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

pub struct Disk {
    file: File,
    offset: usize,
}

impl Disk {
    pub fn create(dir: &Path) -> io::Result<Disk> {
        fs::create_dir_all(dir)?;
        let mut file = File::create(dir.join("batches"))?;
        for _ in 0..FILE_BYTES / ZEROS.len() {
            file.write_all(&ZEROS)?;
        }
        file.sync_all()?;
        Ok(Disk { file, offset: 0 })
    }

    /// Writes and fsyncs the batch, unless it only stands for reads.
    pub fn store(&mut self, batch: &Batch) -> io::Result<()> {
        if batch.writes() == 0 {
            return Ok(());
        }
        let content = batch.content();
        if self.offset + content.len() > FILE_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(content, self.offset as u64)?;
        self.file.sync_data()?;
        self.offset += content.len();
        STORED.fetch_add(batch.writes(), Relaxed);
        Ok(())
    }
}
