//! Crash states: which unsynced changes survive a power cut.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, rngs::StdRng};

use super::{Change, DirOp, Disk, File, FileOp, Kind, ROOT};

/// The unit of page cache writeback.
const PAGE: usize = 4096;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// A model of which unsynced changes a power cut loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Loss {
    /// All are lost.
    All,
    /// None is lost, as if writeback had just finished.
    Nothing,
    /// A prefix of all changes survives, across all files and directories. The last write may be torn.
    Ordered,
    /// Each file and directory keeps its own prefix of changes.
    EachOrdered,
    /// Each page of a file survives independently of write order. Directories behave as in `EachOrdered`.
    Pages,
}

impl Loss {
    /// Picks a model at random.
    pub fn random(random: &mut StdRng) -> Self {
        [Self::All, Self::Nothing, Self::Ordered, Self::EachOrdered, Self::Pages][random.random_range(0..5)]
    }
}

impl Disk {
    /// Simulates a power cut, after which all remaining state is durable. Returns how many file changes and directory
    /// operations were unsynced.
    pub fn cut(&mut self, loss: Loss, random: &mut StdRng) -> (usize, usize) {
        let changes = |inode: &super::Inode| if let Kind::File(file) = &inode.kind { file.changes.len() } else { 0 };
        let unsynced = (self.inodes.values().map(changes).sum(), self.dir_ops.len());
        let points = self.oldest()..=self.clock + 1;
        let global_point = random.random_range(points.clone());
        let mut upto: BTreeMap<u64, u64> = BTreeMap::new();
        let mut point = |ino: u64, random: &mut StdRng| match loss {
            Loss::All => 0,
            Loss::Nothing => u64::MAX,
            Loss::Ordered => global_point,
            Loss::EachOrdered | Loss::Pages => *upto.entry(ino).or_insert_with(|| random.random_range(points.clone())),
        };

        for (ino, inode) in &mut self.inodes {
            if let Kind::File(file) = &mut inode.kind {
                match loss {
                    Loss::Pages => file.persist_pages(random),
                    _ => file.persist(point(*ino, random), random),
                }
            }
        }

        let kept = survivors(std::mem::take(&mut self.dir_ops), |dir| point(dir, random));
        self.persist(kept);
        for inode in self.inodes.values_mut() {
            match &mut inode.kind {
                Kind::File(file) => {
                    file.changes.clear();
                    file.current.clone_from(&file.durable);
                }
                Kind::Directory(dir) => dir.current.clone_from(&dir.durable),
            }
        }

        self.free_orphans();
        unsynced
    }

    /// The sequence number of the oldest unsynced change.
    fn oldest(&self) -> u64 {
        let of_file =
            |kind: &Kind| if let Kind::File(file) = kind { file.changes.first().map(|first| first.at) } else { None };
        let files = self.inodes.values().filter_map(|inode| of_file(&inode.kind));
        files.chain(self.dir_ops.first().map(|first| first.at)).min().unwrap_or(self.clock)
    }

    /// Frees the inodes that are not reachable from the root.
    fn free_orphans(&mut self) {
        let mut reachable = BTreeSet::new();
        let mut next = vec![ROOT];
        while let Some(ino) = next.pop() {
            if let Some(Kind::Directory(dir)) = self.inodes.get(&ino).map(|inode| &inode.kind)
                && reachable.insert(ino)
            {
                next.extend(dir.current.values().copied());
            } else {
                reachable.insert(ino);
            }
        }
        self.inodes.retain(|ino, _| reachable.contains(ino));
    }
}

/// The operations that survive if each directory `d` keeps its changes up to `upto(d)`.
///
/// A rename across directories survives only if both keep it. Otherwise neither keeps any later operation, so each
/// directory still keeps a prefix.
fn survivors(dir_ops: Vec<DirOp>, mut upto: impl FnMut(u64) -> u64) -> Vec<DirOp> {
    let mut stopped = BTreeSet::new();
    let mut kept = Vec::new();
    for dir_op in dir_ops {
        let dirs: Vec<u64> = dir_op.dirs().collect();
        if dirs.iter().all(|dir| !stopped.contains(dir) && dir_op.at <= upto(*dir)) {
            kept.push(dir_op);
        } else {
            stopped.extend(dirs);
        }
    }
    kept
}

impl File {
    /// Persists the changes before `upto`, and a torn part of the write at `upto`.
    fn persist(&mut self, upto: u64, random: &mut StdRng) {
        for Change { at, op } in &self.changes {
            match op {
                _ if *at < upto => op.apply(&mut self.durable),
                FileOp::Bytes { offset, bytes } if *at == upto => {
                    // A write may be torn at a sector boundary, but a single write(2) may also be split anywhere else.
                    let mut kept = random.random_range(0..=bytes.len());
                    if random.random() {
                        kept = (((offset + kept) / SECTOR * SECTOR).max(*offset) - offset).min(bytes.len());
                    }
                    FileOp::Bytes { offset: *offset, bytes: bytes[..kept].to_vec() }.apply(&mut self.durable);
                }
                _ => break,
            }
        }
    }

    /// Persists a random subset of the pages, and one of the possible file lengths.
    fn persist_pages(&mut self, random: &mut StdRng) {
        if self.changes.is_empty() {
            return;
        }

        // Vary the probability per file, so that a long file often has one hole instead of many.
        let probability = [0.1, 0.5, 0.9][random.random_range(0..3)];
        let current = &self.current;
        let durable = &self.durable;
        let longest = current.len().max(durable.len());
        let mut kept = Vec::with_capacity(longest);
        let mut end = durable.len().min(current.len());
        for start in (0..longest).step_by(PAGE) {
            let page = start..(start + PAGE).min(longest);
            let new = random.random_bool(probability);
            let from = if new { current } else { durable };
            let available = page.start.min(from.len())..page.end.min(from.len());
            kept.extend_from_slice(&from[available.clone()]);
            kept.resize(page.end, 0);
            if new && !available.is_empty() {
                end = end.max(available.end);
            }
        }

        // The new length may be durable without the data, which leaves zeros at the end.
        kept.truncate(if random.random() { current.len() } else { end });
        self.durable = kept;
    }
}
