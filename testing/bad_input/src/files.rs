//! No file may cause a panic. Unless its checksums were repaired, none may give a wrong state.

use crate::input::Input;
use crate::packets::Session;
use crate::peers::GROUP;
use crate::subjects::{Database, List, Subject};
use crate::world::{BACKUP, DIR, Reach, World, count, millis, open_wal, run_process, with_world};
use little_raft::Storage;
use little_raft::raft::Raft;
use little_raft_cluster::backup::{self, Recovery};
use little_raft_cluster::testing::formats::{edit_sector, to_line};
use little_raft_testkit::engine::os::disk;
use little_raft_testkit::engine::os::scheduler::check;
use little_raft_testkit::engine::os::volume::{SECTOR, Volume};
use std::path::Path;

/// Damages a host's files, and reads them with a start, `inspect`, `recover` or a `DiskStorage`.
pub fn try_files(bytes: &[u8]) -> Reach {
    with_world(bytes, |world| {
        // That makes it the work of a faulty program, rather than of a faulty disk.
        let repairs_checksums = world.input.flag();
        for _ in 0..=world.input.below(3) {
            disk::with(1, |disk| damage(&mut disk.volume, &world.input, repairs_checksums));
        }
        run_process(1, move || {
            let read = if world.has_database { read::<Database> } else { read::<List> };
            let Some(numbers) = read(&world) else { return count("refused") };
            count("read");
            let is_prefix = numbers.iter().copied().eq(1..=numbers.len() as u64);
            check!(is_prefix || repairs_checksums, "damage is noticed", "we read {numbers:?}");
        });
    })
}

/// Returns the numbers that one of the readers finds.
fn read<S: Subject>(world: &World) -> Option<Vec<u64>> {
    match world.input.below(8) {
        0 => {
            let _ = backup::verify(BACKUP);
            Some(backup::read_exactly::<List>(BACKUP).ok()?.numbers)
        }
        1 => {
            let stored = open_wal().and_then(|mut storage| storage.load()).ok()?;
            let mut raft = Raft::new(1, [1].into(), 0, millis(1), millis(2)..=millis(3), 0);
            raft.load(stored, 0).ok()?;
            let start = raft.take_restore().map_or(0, |snapshot| snapshot.data).min(99);
            let entries = raft.log.entries_from(raft.applied + 1, 99);
            let rest = entries.iter().flat_map(|entry| entry.transitions.to_vec());
            Some((1..=start).chain(rest).collect())
        }
        2 | 3 => {
            let _ = backup::inspect(DIR, GROUP);
            let open = |_: &Path| Ok(S::open());
            Some(
                backup::recover([DIR], GROUP, Recovery::accepting_loss(), open)
                    .ok()?
                    .state
                    .numbers(),
            )
        }
        _ => {
            let mut session = Session::<S>::begin(world).inspect_err(|it| trace!("{it}")).ok()?;
            session.elect();
            let numbers = session.replica.read_stale(S::numbers).ok();
            drop((session.replica.submit(7), session.replica.snapshot()));
            session.agree();
            session.replica.health();
            numbers
        }
    }
}

fn damage(volume: &mut Volume, input: &Input, repairs_checksums: bool) {
    let (path, inode) = input.pick(&volume.files(Path::new("/")));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut bytes = volume.bytes(inode).to_vec();
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let any_sector = || input.below(used / SECTOR + 1) * SECTOR;
    trace!("{} is damaged", path.display());
    match input.below(16) {
        0 => return drop(volume.remove(&path)),
        1 => {
            let other = path.with_file_name(with_other_number(&name, input));
            return drop(if input.flag() {
                volume.link(&other, inode)
            } else {
                volume.rename(&path, &other)
            });
        }
        2 => bytes.truncate(if input.flag() { any_sector() } else { input.below(used) }),
        3 => {
            let [from, to] = [any_sector(), any_sector()];
            bytes.resize(bytes.len().max(from.max(to) + SECTOR), 0);
            if input.flag() {
                bytes.copy_within(from..from + SECTOR, to)
            } else {
                bytes[to..to + SECTOR].fill(0)
            }
        }
        _ if !repairs_checksums => input.edit(&mut bytes, used),
        _ => {
            let sector = bytes.get_mut(any_sector()..).unwrap_or_default();
            let edited = edit_sector(sector, |number, content| match input.byte() {
                240.. => *number = input.other_number(*number),
                _ => {
                    let length = content.len();
                    input.edit(content, length)
                }
            });
            let edited = edited.or_else(|| edit_before_checksum(&mut bytes, input));
            if edited.or_else(|| edit_numbers(&mut bytes, input)).is_some() {
                count("repaired checksums");
            }
        }
    }
    volume.resize(inode, 0);
    volume.write(inode, 0, &bytes);
}

/// Changes a file that ends with a checksum, once we have found out where its range begins.
fn edit_before_checksum(bytes: &mut Vec<u8>, input: &Input) -> Option<()> {
    let (covered, checksum) = bytes.split_last_chunk()?;
    let is_start = |start: &usize| crc32fast::hash(&covered[*start..]).to_le_bytes() == *checksum;
    let start = (0..covered.len().min(SECTOR)).find(is_start)?;
    let mut content = covered[start..].to_vec();
    input.edit(&mut content, covered.len() - start);
    *bytes = [&covered[..start], &content, &crc32fast::hash(&content).to_le_bytes()].concat();
    Some(())
}

/// Changes a file whose lines have numbers, and a checksum at their end.
fn edit_numbers(bytes: &mut Vec<u8>, input: &Input) -> Option<()> {
    let mut text = String::new();
    for line in str::from_utf8(bytes).ok()?.lines() {
        let (numbers, _checksum) = line.rsplit_once(' ')?;
        let change = |word: &str| word.parse().ok().map(|old| input.number(&[old, 5, 12]) as usize);
        text += &to_line(&numbers.split(' ').map(change).collect::<Option<Vec<_>>>()?);
    }
    *bytes = text.into();
    Some(())
}

fn with_other_number(name: &str, input: &Input) -> String {
    let rest = name.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let old = name[..name.len() - rest.len()].parse().unwrap_or(0);
    format!("{:012}{rest}", input.other_number(old))
}
