//! Copies of the directory of a test's store.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// We leave out blocks of zeros, so that a sparse file stays sparse. Their size is arbitrary.
const BLOCK_BYTES: usize = 64 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
/// `std` cannot skip the holes of a file, and reading more than this for each copy takes too long.
const MAX_FILE_BYTES: u64 = 256 << 20;
/// How long we wait for a store's own threads to pause. A test has little data for them to work on.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Changes that are less than this far apart may get the same time of modification.
const CLOCK_TICK: Duration = Duration::from_millis(16);

/// What a directory held at one moment, which is what a kill at that moment would have left.
#[derive(Default, PartialEq)]
pub(super) struct Image {
    dirs: BTreeMap<PathBuf, SystemTime>,
    files: BTreeMap<PathBuf, Content>,
}

#[derive(PartialEq)]
struct Content {
    modified: SystemTime,
    length: u64,
    /// By offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl Image {
    /// A store may compact its files while we read them, and no kill would leave a mix of old and
    /// new ones. So we read the directory until two reads in a row are equal, which shows that it
    /// had this content between them.
    pub(super) fn of(root: &Path) -> io::Result<Image> {
        let read = || {
            let mut image = Image::default();
            match image.add_dir(root, Path::new("")) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                result => result.map(|()| Some(image)),
            }
        };
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let first = read()?;
            thread::sleep(CLOCK_TICK);
            if let Some(second) = read()?
                && first.as_ref() == Some(&second)
            {
                return Ok(second);
            }
        }
        Err(io::Error::other("the files never stop changing"))
    }

    fn add_dir(&mut self, root: &Path, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(root.join(dir))? {
            let entry = entry?;
            let name = dir.join(entry.file_name());
            let kind = entry.file_type()?;
            if kind.is_dir() {
                self.add_dir(root, &name)?;
            } else if kind.is_file() {
                self.files.insert(name, Content::of(&entry.path())?);
            } else if kind.is_symlink() {
                // The copy might share its data with the original.
                return Err(io::Error::other(format!("{} is a symbolic link", name.display())));
            }
        }
        // We read the directory's time of modification last, so that it reveals a file that was
        // created or deleted while we were reading.
        self.dirs.insert(dir.into(), fs::metadata(root.join(dir))?.modified()?);
        Ok(())
    }

    pub(super) fn write_to(&self, root: &Path) -> io::Result<()> {
        for dir in self.dirs.keys() {
            fs::create_dir_all(root.join(dir))?;
        }
        for (name, content) in &self.files {
            let mut file = File::create(root.join(name))?;
            file.set_len(content.length)?;
            for (offset, block) in &content.blocks {
                file.seek(SeekFrom::Start(*offset))?;
                file.write_all(block)?;
            }
            file.set_modified(content.modified)?;
        }
        Ok(())
    }
}

impl Content {
    fn of(path: &Path) -> io::Result<Content> {
        let metadata = fs::metadata(path)?;
        let length = metadata.len();
        if length > MAX_FILE_BYTES {
            let text = format!("{} is larger than {} MiB", path.display(), MAX_FILE_BYTES >> 20);
            return Err(io::Error::other(text));
        }
        let mut blocks = BTreeMap::new();
        // Lock files tend to be empty, and Windows may not let us open them.
        if length > 0 {
            let file = File::open(path)?;
            for offset in (0..length).step_by(BLOCK_BYTES) {
                let mut block = Vec::with_capacity(BLOCK_BYTES);
                (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
                if !ZEROS.starts_with(&block) {
                    blocks.insert(offset, block);
                }
            }
        }
        Ok(Content { modified: metadata.modified()?, length, blocks })
    }
}
