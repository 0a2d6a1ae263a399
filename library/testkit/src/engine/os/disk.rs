//! A machine's disk as its processes use it: calls take time, and can hang or fail.

use super::dice;
use super::scheduler::{self, MachineID, ProcessID, Time, count, now, trace};
use super::volume::{Inode, SECTOR, Volume};
use little_raft_system::files::{Access, File, FileSystem, Metadata, OpenFile, Space};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::TryLockError;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

thread_local! {
    static DISKS: RefCell<BTreeMap<MachineID, Disk>> = RefCell::default();
}

#[derive(Default)]
pub struct Disk {
    pub volume: Volume,
    /// The disk does one fsync at a time, and each takes about this long.
    pub fsync: Duration,
    pub busy_until: Time,
    /// Until `slow_until`, fsyncs take this much longer.
    pub slowdown: Duration,
    pub slow_until: Time,
    /// How long it takes to delete a segment or a snapshot, or to close a deleted file of a megabyte.
    pub freeing: Duration,
    pub hung_until: Time,
    pub full_until: Time,
    /// Until `small_until`, the disk's files can only hold this many bytes in total.
    pub capacity: usize,
    pub small_until: Time,
    /// Until this time, the disk has room for a log, but for nothing large.
    pub low_until: Time,
    /// Makes the next call fail. A trap can set this for the call that has sprung it.
    pub fails_next: bool,
    /// Until `flaky_until`, the fsyncs of paths that end in `flaky_suffix` fail now and then.
    pub flaky_until: Time,
    pub flaky_suffix: &'static str,
    pub traps: Vec<Trap>,
    /// How many bytes have been written to segments of a log.
    pub bytes_to_segments: usize,
    /// How many threads are blocked in a call.
    pub waiting: usize,
    /// How many renames there have been, by thread and extension.
    pub renames: BTreeMap<String, usize>,
    /// The files that we have refused to delete, and the process that last tried.
    pub undeleted: BTreeMap<PathBuf, ProcessID>,
    locks: Vec<Lock>,
}

/// Something that happens just before a certain call takes effect. The moments that matter are so
/// short that a fault at a random time would hardly ever hit one.
pub struct Trap {
    /// We wait for a call of this kind, and then let `skip` calls of any kind pass.
    pub after: Option<Call>,
    pub skip: usize,
    pub action: Box<dyn FnOnce()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Read,
    Write,
    Resize,
    Sync,
    Create,
    Rename,
    /// One of the first few renames for its thread and kind of file. Otherwise, routine work would
    /// spring nearly all traps.
    RareRename,
    Remove,
}

struct Lock {
    holder: Weak<Description>,
    process: ProcessID,
    is_shared: bool,
}

pub fn with<R>(machine: MachineID, use_it: impl FnOnce(&mut Disk) -> R) -> R {
    DISKS.with_borrow_mut(|disks| use_it(disks.entry(machine).or_default()))
}

/// Uses the caller's disk, unless its process is dead.
fn with_own<R>(use_it: impl FnOnce(&mut Disk) -> io::Result<R>) -> io::Result<R> {
    if !scheduler::is_alive() {
        return Err(io::Error::other("the process is dead"));
    }
    with(scheduler::machine(), use_it)
}

fn injected(kind: ErrorKind) -> io::Error {
    scheduler::with_process(scheduler::process(), |process| process.errors += 1);
    trace!("the disk reports: {kind}");
    kind.into()
}

fn wait_until(time: Time) {
    with(scheduler::machine(), |disk| disk.waiting += 1);
    scheduler::sleep_until(time);
    with(scheduler::machine(), |disk| disk.waiting -= 1);
}

/// Blocks, springs traps and fails as the faults demand, and otherwise carries the call out.
fn perform<R>(call: Call, effect: impl FnOnce(&mut Disk) -> io::Result<R>) -> io::Result<R> {
    // Only an fsync always needs the disk. The page cache can often do the rest.
    if call == Call::Sync || dice::chance(0.1) {
        let hung_until = with_own(|disk| Ok(disk.hung_until))?;
        wait_until(hung_until.max(now() + Duration::from_micros(1)));
    }
    for trap in with_own(|disk| Ok(disk.spring_traps(call)))? {
        (trap.action)();
    }
    with_own(|disk| {
        if std::mem::take(&mut disk.fails_next) {
            return Err(injected(ErrorKind::Other));
        }
        effect(disk)
    })
}

fn sync(inode: Inode, path: &Path) -> io::Result<()> {
    let last = with_own(|disk| Ok(disk.volume.begin_sync(inode)))?;
    wait_until(with_own(|disk| Ok(disk.queue_fsync()))?);
    let result = perform(Call::Sync, |disk| {
        let is_flaky =
            now() < disk.flaky_until && path.to_string_lossy().ends_with(disk.flaky_suffix);
        if is_flaky && dice::chance(0.3) { Err(injected(ErrorKind::Other)) } else { Ok(()) }
    });
    with_own(|disk| {
        if result.is_ok() {
            trace!("fsynced {}", path.display());
            disk.volume.finish_sync(inode, last);
        } else {
            count("failed fsyncs");
            disk.volume.fail_sync(inode);
        }
        result
    })
}

impl Disk {
    fn spring_traps(&mut self, call: Call) -> Vec<Trap> {
        for trap in &mut self.traps {
            trap.after.take_if(|after| *after == call);
        }
        let sprung = self.traps.extract_if(.., |it| it.after.is_none() && it.skip == 0).collect();
        for trap in self.traps.iter_mut().filter(|trap| trap.after.is_none()) {
            trap.skip -= 1;
        }
        sprung
    }

    /// Queues an fsync, and returns the time at which it will finish.
    fn queue_fsync(&mut self) -> Time {
        let start = self.busy_until.max(now());
        let slowdown = if start < self.slow_until { self.slowdown } else { Duration::ZERO };
        self.busy_until = start + dice::around(self.fsync + slowdown);
        self.busy_until
    }

    /// The size of all files that have a name.
    pub fn used_bytes(&self) -> usize {
        let files = self.volume.files(Path::new("/"));
        files.iter().map(|(_, file)| self.volume.bytes(*file).len()).sum()
    }

    /// `None` while the disk is as good as endless.
    fn free_bytes(&self) -> Option<usize> {
        (now() < self.small_until).then(|| self.capacity.saturating_sub(self.used_bytes()))
    }

    /// Even a full disk has a little room now and then.
    fn allocate(&self, bytes: usize) -> io::Result<()> {
        let exceeds_capacity = self.free_bytes().is_some_and(|free| bytes > free);
        if exceeds_capacity {
            count("writes beyond a disk's capacity");
        }
        if exceeds_capacity || (now() < self.full_until && dice::chance(0.7)) {
            count("writes to a full disk");
            return Err(injected(ErrorKind::StorageFull));
        }
        Ok(())
    }

    fn metadata(&self, inode: Inode) -> Metadata {
        let len = self.volume.bytes(inode).len() as u64;
        Metadata { len, id: inode as u128, is_dir: self.volume.is_dir(inode) }
    }
}

fn create(path: &Path, is_dir: bool) -> io::Result<Inode> {
    perform(Call::Create, |disk| {
        // Another thread may have been quicker.
        disk.volume.find(path).or_else(|_| {
            disk.allocate(0)?;
            trace!("created {}", path.display());
            disk.volume.create(path, is_dir)
        })
    })
}

pub struct Files;

impl FileSystem for Files {
    fn open(&self, path: &Path, access: Access) -> io::Result<File> {
        let found = perform(Call::Read, |disk| Ok(disk.volume.find(path)))?;
        let inode = match (found, access) {
            (Ok(_), Access::Create) => return Err(ErrorKind::AlreadyExists.into()),
            (Err(_), Access::Create | Access::WriteOrCreate) => create(path, false)?,
            (found, _) => found?,
        };
        let process = scheduler::process();
        let description =
            Description { path: path.into(), process, inode, access, position: 0.into() };
        Ok(Box::new(Descriptor { file: Arc::new(description) }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        with_own(|disk| Ok(disk.metadata(disk.volume.find(path)?)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = perform(Call::Read, |disk| disk.volume.list(dir))?;
        names.sort_by_cached_key(|_| dice::number());
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        create(dir, true).map(drop)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let kind = format!("{} {:?}", scheduler::thread_name(), to.extension());
        let call = with_own(|disk| {
            let count = disk.renames.entry(kind).or_default();
            *count += 1;
            Ok(if *count <= 4 { Call::RareRename } else { Call::Rename })
        })?;
        perform(call, |disk| disk.volume.rename(from, to))?;
        trace!("renamed {} to {}", from.display(), to.display());
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.metadata(path)?;
        let time = with_own(|disk| Ok(disk.freeing))?;
        let extension = path.extension().and_then(|it| it.to_str());
        if !time.is_zero() && matches!(extension, Some("segment" | "state" | "part" | "deleted")) {
            wait_until(now() + time);
        }
        perform(Call::Remove, |disk| disk.volume.remove(path)).inspect_err(|_| {
            let process = scheduler::process();
            with(scheduler::machine(), |disk| disk.undeleted.insert(path.into(), process));
        })?;
        trace!("deleted {}", path.display());
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        if !self.list(dir)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        self.remove_file(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sync(with_own(|disk| disk.volume.find(dir))?, dir)
    }

    fn space(&self, _dir: &Path) -> Option<Space> {
        const TOTAL: u64 = 1 << 40;
        let is_low = now() < with_own(|disk| Ok(disk.low_until)).ok()?;
        if is_low {
            count("refusals for lack of space");
        }
        let free = with_own(|disk| Ok(disk.free_bytes())).ok()?.map_or(TOTAL, |free| free as u64);
        Some(Space { free: if is_low { free.min(1 << 20) } else { free }, total: TOTAL })
    }
}

#[derive(Debug)]
struct Descriptor {
    file: Arc<Description>,
}

/// What the clones of a descriptor share.
#[derive(Debug)]
struct Description {
    path: PathBuf,
    process: ProcessID,
    inode: Inode,
    access: Access,
    position: AtomicUsize,
}

impl Description {
    /// A test's records may keep a snapshot's file open, and drop it in another process or after the run.
    fn with_disk<R>(&self, use_it: impl FnOnce(&mut Disk) -> R) -> io::Result<R> {
        if !scheduler::is_current(self.process) {
            return Err(io::Error::other("the file belongs to another process"));
        }
        with_own(|disk| Ok(use_it(disk)))
    }
}

/// The blocks of a deleted file are only freed when it is closed.
impl Drop for Description {
    fn drop(&mut self) {
        let time = self.with_disk(|disk| {
            let is_large = disk.volume.bytes(self.inode).len() >= 1 << 20;
            let is_deleted =
                || disk.volume.files(Path::new("/")).iter().all(|(_, it)| *it != self.inode);
            (!disk.freeing.is_zero() && is_large && is_deleted()).then_some(disk.freeing)
        });
        if let Ok(Some(time)) = time {
            wait_until(now() + time);
        }
    }
}

impl Descriptor {
    fn lock(&self, is_shared: bool) -> Result<(), TryLockError> {
        let is_in_the_way = |lock: &Lock| {
            let is_same_file = lock.holder.upgrade().is_some_and(|it| it.inode == self.file.inode);
            is_same_file && scheduler::is_running(lock.process) && !(is_shared && lock.is_shared)
        };
        let holder = Arc::downgrade(&self.file);
        let result = with_own(|disk| {
            if disk.locks.iter().any(is_in_the_way) {
                return Ok(Err(TryLockError::WouldBlock));
            }
            disk.locks.push(Lock { holder, process: scheduler::process(), is_shared });
            Ok(Ok(()))
        });
        result.map_err(TryLockError::Error)?
    }
}

impl Read for Descriptor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Description { inode, position, .. } = &*self.file;
        perform(Call::Read, |disk| {
            let rest = disk.volume.bytes(*inode).get(position.load(Relaxed)..);
            let count = rest.unwrap_or_default().read(buffer)?;
            position.fetch_add(count, Relaxed);
            Ok(count)
        })
    }

    /// The default implementation would make a dozen calls, and use up the traps that wait for what
    /// comes next.
    fn read_to_end(&mut self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        let mut rest = vec![0; self.metadata()?.len as usize];
        let count = self.read(&mut rest)?;
        buffer.extend(&rest[..count]);
        Ok(count)
    }
}

impl Write for Descriptor {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<usize> {
        let Description { path, inode, position, access, .. } = &*self.file;
        assert_ne!(*access, Access::Read, "the file is not open for writing");
        perform(Call::Write, |disk| {
            let offset = position.load(Relaxed);
            // A write may be short, so a kill or a full disk can leave a part of it behind.
            if dice::chance(0.2) {
                bytes = &bytes[..bytes.len().min(SECTOR * dice::within(1..4) - offset % SECTOR)];
            }
            let growth = (offset + bytes.len()).saturating_sub(disk.volume.bytes(*inode).len());
            if growth > 0 {
                disk.allocate(growth)?;
            }
            disk.volume.write(*inode, offset, bytes);
            if path.extension() == Some("segment".as_ref()) {
                disk.bytes_to_segments += bytes.len();
            }
            position.fetch_add(bytes.len(), Relaxed);
            Ok(bytes.len())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Descriptor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let current = self.file.position.load(Relaxed) as u64;
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.metadata()?.len.checked_add_signed(offset),
            SeekFrom::Current(offset) => current.checked_add_signed(offset),
        };
        let position = position.ok_or(ErrorKind::InvalidInput)?;
        self.file.position.store(position as usize, Relaxed);
        Ok(position)
    }
}

impl OpenFile for Descriptor {
    fn metadata(&self) -> io::Result<Metadata> {
        self.file.with_disk(|disk| disk.metadata(self.file.inode))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        perform(Call::Resize, |disk| {
            disk.volume.resize(self.file.inode, len as usize);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        sync(self.file.inode, &self.file.path)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn try_clone(&self) -> io::Result<File> {
        Ok(Box::new(Descriptor { file: self.file.clone() }))
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        self.lock(false)
    }

    fn try_lock_shared(&self) -> Result<(), TryLockError> {
        self.lock(true)
    }

    fn space(&self) -> Option<Space> {
        Files.space(&self.file.path)
    }

    fn unlock(&self) -> io::Result<()> {
        with_own(|disk| {
            disk.locks.retain(|lock| !lock.holder.ptr_eq(&Arc::downgrade(&self.file)));
            Ok(())
        })
    }
}
