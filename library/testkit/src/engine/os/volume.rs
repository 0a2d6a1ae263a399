//! What a file system holds, and what a power cut leaves of it.
//!
//! Each file and directory exists twice: as processes see it, and as it is on the disk. In between
//! are the changes that have not been fsynced. Any subset of those may survive a power cut. All
//! that we promise is that a sector is written whole, and that a rename is atomic. In particular,
//! the fsync of a file says nothing about its name.

use super::dice;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

pub const SECTOR: usize = 512;

pub type Inode = usize;

#[derive(Clone)]
pub struct Volume {
    root: Inode,
    nodes: Vec<Node>,
}

#[derive(Clone, Default)]
struct Node {
    is_dir: bool,
    cached: Content,
    durable: Content,
    /// Oldest first, each with its number.
    unsynced: Vec<(u64, Change)>,
    changes_made: u64,
}

/// A file only has bytes, and a directory only names.
#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    names: BTreeMap<String, Inode>,
}

#[derive(Clone)]
enum Change {
    /// Stays within one sector.
    Write {
        offset: usize,
        bytes: Vec<u8>,
    },
    Resize(usize),
    /// A rename both removes a name and adds one.
    Names {
        removed: Option<String>,
        added: Option<(String, Inode)>,
    },
}

impl Content {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write { offset, bytes } => {
                let end = offset + bytes.len();
                self.bytes.resize(self.bytes.len().max(end), 0);
                self.bytes[*offset..end].copy_from_slice(bytes);
            }
            Change::Resize(len) => self.bytes.resize(*len, 0),
            Change::Names { removed, added } => {
                self.names.retain(|name, _| Some(name) != removed.as_ref());
                self.names.extend(added.clone());
            }
        }
    }
}

impl Default for Volume {
    fn default() -> Volume {
        Volume { root: 0, nodes: vec![Node { is_dir: true, ..Node::default() }] }
    }
}

impl Volume {
    pub fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut inode = self.root;
        for component in path.components() {
            if let Component::Normal(name) = component {
                let names = &self.nodes[inode].cached.names;
                inode = *names.get(&*name.to_string_lossy()).ok_or(ErrorKind::NotFound)?;
            }
        }
        Ok(inode)
    }

    fn dir_and_name(&self, path: &Path) -> io::Result<(Inode, String)> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        Ok((self.find(dir)?, name.to_string_lossy().into()))
    }

    pub fn bytes(&self, file: Inode) -> &[u8] {
        &self.nodes[file].cached.bytes
    }

    pub fn is_dir(&self, inode: Inode) -> bool {
        self.nodes[inode].is_dir
    }

    pub fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.nodes[self.find(dir)?].cached.names.keys().cloned().collect())
    }

    /// All files at or below `path`, in order.
    pub fn files(&self, path: &Path) -> Vec<(PathBuf, Inode)> {
        let Ok(inode) = self.find(path) else { return Vec::new() };
        if !self.nodes[inode].is_dir {
            return vec![(path.into(), inode)];
        }
        let names = self.nodes[inode].cached.names.keys();
        names.flat_map(|name| self.files(&path.join(name))).collect()
    }

    fn change(&mut self, inode: Inode, change: Change) {
        let node = &mut self.nodes[inode];
        node.cached.apply(&change);
        node.changes_made += 1;
        node.unsynced.push((node.changes_made, change));
    }

    pub fn create(&mut self, path: &Path, is_dir: bool) -> io::Result<Inode> {
        let inode = self.nodes.len();
        self.link(path, inode)?;
        self.nodes.push(Node { is_dir, ..Node::default() });
        Ok(inode)
    }

    pub fn link(&mut self, path: &Path, inode: Inode) -> io::Result<()> {
        let (dir, name) = self.dir_and_name(path)?;
        self.change(dir, Change::Names { removed: None, added: Some((name, inode)) });
        Ok(())
    }

    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        let (dir, name) = self.dir_and_name(path)?;
        self.change(dir, Change::Names { removed: Some(name), added: None });
        Ok(())
    }

    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.find(from)?;
        let (dir, old) = self.dir_and_name(from)?;
        let (new_dir, new) = self.dir_and_name(to)?;
        assert_eq!(dir, new_dir, "we have no model of a move between directories");
        self.change(dir, Change::Names { removed: Some(old), added: Some((new, inode)) });
        Ok(())
    }

    pub fn write(&mut self, file: Inode, mut offset: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(SECTOR - offset % SECTOR));
            self.change(file, Change::Write { offset, bytes: part.to_vec() });
            offset += part.len();
            bytes = rest;
        }
    }

    pub fn resize(&mut self, file: Inode, len: usize) {
        self.change(file, Change::Resize(len));
    }

    /// An fsync only covers the changes from before it began. This returns the number of the last
    /// such change.
    pub fn begin_sync(&self, inode: Inode) -> u64 {
        self.nodes[inode].changes_made
    }

    pub fn finish_sync(&mut self, inode: Inode, last: u64) {
        let node = &mut self.nodes[inode];
        for (_, change) in node.unsynced.extract_if(.., |(number, _)| *number <= last) {
            node.durable.apply(&change);
        }
    }

    /// When an fsync fails, Linux marks the pages as clean. They can still be read, but no later
    /// fsync writes them (Rebello et al., "Can applications recover from fsync failures?", 2020).
    pub fn fail_sync(&mut self, inode: Inode) {
        let is_lost = |change: &Change| matches!(change, Change::Write { .. }) && dice::chance(0.7);
        self.nodes[inode].unsynced.retain(|(_, change)| !is_lost(change));
    }

    /// Makes everything durable.
    pub fn sync_all(&mut self) {
        for inode in 0..self.nodes.len() {
            self.finish_sync(inode, u64::MAX);
        }
    }

    /// Copies the files in a directory of another volume into a new directory of this one.
    pub fn copy_from(&mut self, other: &Volume, from: &Path, to: &Path) -> io::Result<()> {
        for dir in Vec::from_iter(to.ancestors()).into_iter().rev() {
            self.find(dir).or_else(|_| self.create(dir, true))?;
        }
        for (path, original) in other.files(from) {
            let copy = self.add_durable(false, other.nodes[original].cached.clone());
            self.link(&to.join(path.file_name().unwrap_or_default()), copy)?;
        }
        Ok(())
    }

    /// Mounts an exact and durable copy over the volume. Open files stay with the original.
    pub fn mount_copy(&mut self) {
        self.root = self.copy(self.root);
    }

    fn copy(&mut self, inode: Inode) -> Inode {
        let mut content = self.nodes[inode].cached.clone();
        for child in content.names.values_mut() {
            *child = self.copy(*child);
        }
        self.add_durable(self.nodes[inode].is_dir, content)
    }

    fn add_durable(&mut self, is_dir: bool, content: Content) -> Inode {
        self.nodes.push(Node {
            is_dir,
            cached: content.clone(),
            durable: content,
            ..Node::default()
        });
        self.nodes.len() - 1
    }

    pub fn cut_power(&mut self) {
        *self = self.after_power_cut();
    }

    /// One of the volumes that we could find if the power were cut now.
    pub fn after_power_cut(&self) -> Volume {
        let mut image = Volume { root: 0, nodes: Vec::new() };
        image.root = self.copy_survivor(self.root, &mut image);
        image
    }

    fn copy_survivor(&self, inode: Inode, image: &mut Volume) -> Inode {
        let Node { is_dir, durable, unsynced, .. } = &self.nodes[inode];
        let mut content = durable.clone();
        let share = dice::one_of([0.0, 0.5, 0.5, 0.9, 1.0]);
        for (_, change) in unsynced {
            if dice::chance(share) {
                content.apply(change);
            }
        }
        for child in content.names.values_mut() {
            *child = self.copy_survivor(*child, image);
        }
        image.add_durable(*is_dir, content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const ROOT: Inode = 0;

    fn sync(volume: &mut Volume, inode: Inode) {
        volume.finish_sync(inode, volume.begin_sync(inode));
    }

    /// What power cuts can leave. We show a file as its name and the first byte of each sector.
    fn images(volume: &Volume) -> Vec<String> {
        let mut images = BTreeSet::new();
        for _ in 0..500 {
            let image = volume.after_power_cut();
            let files = image.files(Path::new("")).into_iter().map(|(path, file)| {
                let sectors = Vec::from_iter(image.bytes(file).iter().step_by(SECTOR));
                format!("{}{sectors:?}", path.display())
            });
            images.insert(String::from_iter(files));
        }
        Vec::from_iter(images)
    }

    #[test]
    fn names_and_sectors_each_need_their_own_fsync() -> io::Result<()> {
        let mut volume = Volume::default();
        let file = volume.create(Path::new("a"), false)?;
        volume.write(file, 0, &[1; 2 * SECTOR]);
        assert_eq!(images(&volume), ["", "a[0, 1]", "a[1, 1]", "a[1]", "a[]"]);
        sync(&mut volume, file);
        assert_eq!(images(&volume), ["", "a[1, 1]"]);
        sync(&mut volume, ROOT);
        volume.rename(Path::new("a"), Path::new("b"))?;
        assert_eq!(images(&volume), ["a[1, 1]", "b[1, 1]"]);
        Ok(())
    }

    #[test]
    fn a_second_fsync_does_not_make_up_for_a_failed_one() -> io::Result<()> {
        let mut volume = Volume::default();
        let file = volume.create(Path::new("a"), false)?;
        sync(&mut volume, ROOT);
        let written = [1; 20 * SECTOR];
        volume.write(file, 0, &written);
        volume.fail_sync(file);
        sync(&mut volume, file);
        assert_eq!(volume.bytes(file), written);
        volume.cut_power();
        assert_ne!(volume.bytes(volume.find(Path::new("a"))?), written);
        Ok(())
    }
}
