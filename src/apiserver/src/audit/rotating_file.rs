//! A log file that is rotated by size. Old files are named like kube-apiserver's: `audit.log` becomes
//! `audit-2026-01-31T12-00-00.000.log`, in UTC.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use component_base::SharedClock;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S.%3f";
const SECONDS_PER_DAY: i64 = 24 * 3600;

/// The limits of a log and its old files. 0 disables a limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rotation {
    /// The size in bytes beyond which the file is rotated.
    pub max_bytes: u64,
    /// The number of old files to retain.
    pub max_backups: usize,
    /// The number of days to retain an old file. It is checked at start-up and at each rotation.
    pub max_age_days: u32,
}

pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    rotation: Rotation,
    clock: SharedClock,
}

impl RotatingFile {
    /// Opens the file for appending, and creates it and its directory if necessary.
    pub fn open(path: &Path, rotation: Rotation, clock: SharedClock) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let opened = Self { file: open_file(&path)?, path, rotation, clock };
        opened.delete_old_backups();
        Ok(opened)
    }

    /// Appends a line completely or not at all. A line is never split between files.
    pub fn append(&mut self, line: &[u8]) -> io::Result<()> {
        // Another program may have truncated the file.
        let mut length = self.file.metadata()?.len();
        if length > 0 && self.rotation.max_bytes > 0 && length + line.len() as u64 > self.rotation.max_bytes {
            self.rotate()?;
            length = 0;
        }

        // The write's error is the one to report.
        self.file.write_all(line).inspect_err(|_| drop(self.file.set_len(length)))
    }

    fn rotate(&mut self) -> io::Result<()> {
        // Backups must sort in the order of their creation, even if the clock is set back.
        let after_newest =
            self.backups()?.last().and_then(|(time, _)| time.checked_add(SignedDuration::from_millis(1)).ok());
        let time = after_newest.into_iter().fold(self.clock.now(), Timestamp::max);

        let (prefix, suffix) = self.backup_affixes();
        match fs::rename(
            &self.path,
            self.path.with_file_name(format!("{prefix}{}{suffix}", time.strftime(TIME_FORMAT))),
        ) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        self.delete_old_backups();
        self.file = open_file(&self.path)?;
        Ok(())
    }

    /// Returns the parts of a backup's name before and after the time.
    fn backup_affixes(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().display();
        let suffix = self.path.extension().map(|extension| format!(".{}", extension.display()));
        (format!("{stem}-"), suffix.unwrap_or_default())
    }

    /// Lists the backups, oldest first.
    fn backups(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (prefix, suffix) = self.backup_affixes();
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let time = DateTime::strptime(TIME_FORMAT, name.to_str()?.strip_prefix(&prefix)?.strip_suffix(&suffix)?);
            Some((Offset::UTC.to_timestamp(time.ok()?).ok()?, entry.path()))
        };

        let entries = fs::read_dir(self.path.parent().unwrap_or(&self.path))?;
        let mut backups: Vec<_> = entries.filter_map(|entry| parse(entry.ok()?)).collect();
        backups.sort();
        Ok(backups)
    }

    fn delete_old_backups(&self) {
        let (Rotation { max_backups, max_age_days, .. }, now) = (self.rotation, self.clock.now());
        let max_age = SignedDuration::from_secs(i64::from(max_age_days) * SECONDS_PER_DAY);
        let is_old = |newer: usize, time: Timestamp| {
            (max_backups > 0 && newer >= max_backups) || (max_age_days > 0 && now.duration_since(time) > max_age)
        };

        let deleted = self.backups().and_then(|backups| {
            let mut old = backups.into_iter().rev().enumerate().filter(|(newer, (time, _))| is_old(*newer, *time));
            old.try_for_each(|(_, (_, path))| fs::remove_file(path))
        });
        if let Err(error) = deleted {
            tracing::warn!(%error, "failed to delete old audit logs");
        }
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    File::options().create(true).append(true).mode(0o600).open(path)
}
