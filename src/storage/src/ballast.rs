//! Room that is kept for when the disk is full.
//!
//! To delete something it has to be written down that it is deleted, and a database that cannot write any more stops. So some
//! of the disk is taken beforehand, by a file that holds nothing. When the disk has less room than is good, the file is given
//! up before the next write, and whoever watches is told: he sees to it that nothing more is written than has to be. The
//! file is taken again before anything else when there is room again.
//!
//! Whoever filled the disk is likely to go on, and to take what is given up too. So only half of it goes at once, and of the rest
//! what each write needs, just before it.

use std::{
    fmt,
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio::sync::watch;

use crate::StoreError;

/// The file's name, in the folder of the database.
pub(crate) const NAME: &str = "ballast";
/// Of a small disk at most this part.
const PART: u64 = 8;
/// When there is less room than this part of the file beside it, it is given up.
const MARK: u64 = 4;
/// What a write may need beside its own bytes: the rest of its last block, and those in which the file system notes it.
const OVERHEAD_BYTES: u64 = 16 << 10;

/// The file; clones share it.
#[derive(Clone, Default)]
pub struct Ballast {
    kept: Option<Arc<Kept>>,
    /// Whether it is given up; where there is none it never is.
    given_up: watch::Sender<bool>,
}

struct Kept {
    path: PathBuf,
    bytes: u64,
    /// How much room the disk has.
    free: Box<dyn Fn() -> io::Result<u64> + Send + Sync>,
    /// Whoever gives it up or takes it again.
    changing: Mutex<()>,
    given_up: watch::Sender<bool>,
}

impl fmt::Debug for Ballast {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kept {
            Some(kept) => write!(formatter, "Ballast({}, {} bytes)", kept.path.display(), kept.bytes),
            None => formatter.write_str("Ballast(none)"),
        }
    }
}

impl Ballast {
    /// `wanted` bytes, or an eighth of the disk that `folder` is on if that is less; 0 where that cannot be said.
    pub fn fitting(folder: &Path, wanted: u64) -> u64 {
        statvfs(folder).map_or(0, |disk| wanted.min(disk.f_blocks.saturating_mul(disk.f_frsize) / PART))
    }

    /// Takes `bytes` in the folder of a database, before it is opened; none with 0. On a disk that is full it gives up what
    /// was taken in an earlier run: opening needs room too.
    ///
    /// # Errors
    /// When the disk refuses for another reason than that it is full.
    pub fn hold(folder: &Path, bytes: u64) -> Result<Self, StoreError> {
        let disk = folder.to_owned();
        let free = move || {
            let disk = statvfs(&disk)?;
            Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
        };
        Self::hold_on(folder, bytes, Box::new(free))
    }

    fn hold_on(
        folder: &Path,
        bytes: u64,
        free: Box<dyn Fn() -> io::Result<u64> + Send + Sync>,
    ) -> Result<Self, StoreError> {
        let path = folder.join(NAME);
        if bytes == 0 {
            return match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(&path, &error)),
                _ => Ok(Self::default()),
            };
        }
        std::fs::create_dir_all(folder).map_err(|error| failed(folder, &error))?;
        let given_up = watch::Sender::new(true);
        let kept = Kept { path, bytes, free, changing: Mutex::new(()), given_up: given_up.clone() };
        let there = kept.left();
        let room = (kept.free)().map_err(|error| failed(&kept.path, &error))?;
        if room >= kept.mark() && (there >= bytes || room - kept.mark() >= bytes - there) {
            kept.take()?;
        } else {
            kept.give_up(there);
        }
        Ok(Self { kept: Some(Arc::new(kept)), given_up })
    }

    /// Whether it is given up: tells whenever that changes. Where there is none it never is.
    pub fn given_up(&self) -> watch::Receiver<bool> {
        self.given_up.subscribe()
    }

    /// Takes it again, if there is room for it and some more; whether it is there now.
    ///
    /// # Errors
    /// When the disk refuses for another reason than that it is full.
    pub fn take_again(&self) -> Result<bool, StoreError> {
        let Some(kept) = &self.kept else { return Ok(true) };
        let _only = kept.changing.lock();
        if !*kept.given_up.borrow() {
            return Ok(true);
        }
        let room = (kept.free)().map_err(|error| failed(&kept.path, &error))?;
        if room + kept.left() < kept.bytes + 2 * kept.mark() {
            return Ok(false);
        }
        kept.take()?;
        Ok(!*kept.given_up.borrow())
    }

    /// Called before `bytes` are written: gives it up when that could fail otherwise.
    pub(crate) fn before(&self, bytes: usize) {
        let Some(kept) = &self.kept else { return };
        let margin = if *kept.given_up.borrow() { OVERHEAD_BYTES } else { kept.mark() };
        // They are written to the log, later to a table, and while tables are merged to another.
        self.make_room(margin + 3 * bytes as u64);
    }

    /// Gives up as much as the disk lacks to have `bytes` of room, as far as it goes.
    pub(crate) fn make_room(&self, bytes: u64) {
        let Some(kept) = &self.kept else { return };
        // Whether there is room is said by the write itself where it cannot be asked.
        let lacking = || (kept.free)().map_or(0, |room| bytes.saturating_sub(room));
        if lacking() > 0 {
            let _only = kept.changing.lock();
            // Another writer may have seen to it meanwhile.
            kept.give_up(lacking());
        }
    }
}

impl Kept {
    fn mark(&self) -> u64 {
        self.bytes / MARK
    }

    /// How much of the file there is.
    fn left(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// A disk that turns out to be full is no error: then it is given up.
    fn take(&self) -> Result<(), StoreError> {
        let taken = OpenOptions::new().create(true).truncate(false).write(true).open(&self.path).and_then(|file| {
            match fallocate(&file, FallocateFlags::empty(), 0, self.bytes) {
                Ok(()) => {}
                Err(rustix::io::Errno::OPNOTSUPP) => fill(&file, self.bytes)?,
                Err(error) => return Err(error.into()),
            }
            file.sync_all()
        });
        match taken {
            Ok(()) => {
                self.given_up.send_replace(false);
                Ok(())
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                self.give_up(0);
                Ok(())
            }
            Err(error) => Err(failed(&self.path, &error)),
        }
    }

    /// Cuts `bytes` off the file, and at least what is more than half of it.
    fn give_up(&self, bytes: u64) {
        let left = self.left().saturating_sub(bytes).min(self.bytes / 2);
        // It keeps its name: a folder may need room for one. When it cannot be cut the disk is broken, which whoever writes
        // next is told.
        if let Err(error) = OpenOptions::new().write(true).open(&self.path).and_then(|file| file.set_len(left))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(path = %self.path.display(), %error, "the room that was kept cannot be given up");
        }
        self.given_up.send_replace(true);
    }
}

/// For file systems that cannot set room aside otherwise.
fn fill(mut file: &File, bytes: u64) -> io::Result<()> {
    const PIECE: usize = 1 << 20;
    let zeros = vec![0; PIECE];
    let mut left = bytes;
    while left > 0 {
        let piece = PIECE.min(usize::try_from(left).unwrap_or(PIECE));
        file.write_all(&zeros[..piece])?;
        left -= piece as u64;
    }
    Ok(())
}

fn failed(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Io(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const BYTES: u64 = 1 << 20;

    /// A ballast on a disk whose room, without the ballast, is what the number says.
    fn on_disk(folder: &Path, room: &Arc<AtomicU64>) -> Ballast {
        let (room, path) = (room.clone(), folder.join(NAME));
        let free = move || {
            let taken = std::fs::metadata(&path).map_or(0, |file| file.len());
            Ok(room.load(Ordering::Relaxed).saturating_sub(taken))
        };
        Ballast::hold_on(folder, BYTES, Box::new(free)).unwrap()
    }

    fn length(folder: &Path) -> u64 {
        std::fs::metadata(folder.join(NAME)).map_or(0, |file| file.len())
    }

    #[test]
    fn it_is_given_up_before_a_write_that_could_fail_and_taken_again_when_there_is_room() {
        let folder = tempfile::tempdir().unwrap();
        let room = Arc::new(AtomicU64::new(10 * BYTES));
        let ballast = on_disk(folder.path(), &room);
        ballast.before(1000);
        assert_eq!((length(folder.path()), *ballast.given_up().borrow()), (BYTES, false));
        room.store(BYTES + BYTES / MARK, Ordering::Relaxed);
        ballast.before(1);
        assert_eq!((length(folder.path()), *ballast.given_up().borrow()), (BYTES / 2, true));
        assert!(!ballast.take_again().unwrap(), "it would be given up again at once");
        room.store(BYTES / 2, Ordering::Relaxed);
        ballast.before(1000);
        assert_eq!(length(folder.path()), BYTES / 2 - OVERHEAD_BYTES - 3000, "somebody else took the first half");
        room.store(2 * BYTES, Ordering::Relaxed);
        assert!(ballast.take_again().unwrap());
        assert_eq!((length(folder.path()), *ballast.given_up().borrow()), (BYTES, false));
    }

    #[test]
    fn a_start_on_a_full_disk_gives_up_what_an_earlier_run_took() {
        let folder = tempfile::tempdir().unwrap();
        let room = Arc::new(AtomicU64::new(10 * BYTES));
        drop(on_disk(folder.path(), &room));
        room.store(BYTES, Ordering::Relaxed);
        let ballast = on_disk(folder.path(), &room);
        assert_eq!((length(folder.path()), *ballast.given_up().borrow()), (0, true));
        // Without one nothing stays.
        let none = Ballast::hold(folder.path(), 0).unwrap();
        assert!(!folder.path().join(NAME).exists() && !*none.given_up().borrow() && none.take_again().unwrap());
    }
}
