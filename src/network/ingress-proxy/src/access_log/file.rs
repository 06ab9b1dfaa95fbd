//! The destination of the access log.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// The number of rotated files, named `PATH.1` (the newest) and so on.
const BACKUPS: u32 = 3;

/// A regular file is opened for each write, so another program may move, truncate or delete it at any time.
pub struct LogFile {
    path: PathBuf,
    max_bytes: u64,
    /// A pipe or a device stays open, and is not rotated.
    stream: Option<File>,
}

impl LogFile {
    /// The path `-` is standard output.
    pub fn new(path: &Path, max_bytes: u64) -> Self {
        Self { path: path.to_owned(), max_bytes, stream: None }
    }

    /// Appends whole lines. A regular file gets all of them or none.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.path == Path::new("-") {
            return io::stdout().lock().write_all(lines);
        }

        let mut file = self.stream.take().map_or_else(|| self.open(), Ok)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return self.stream.insert(file).write_all(lines);
        }

        let mut length = metadata.len();
        if length > 0 && length + lines.len() as u64 > self.max_bytes {
            self.rotate()?;
            file = self.open()?;
            length = 0;
        }

        let written = file.write_all(lines);
        if written.is_err() {
            // Remove the partial line. The write's error is the one to report.
            let _ = file.set_len(length);
        }
        written
    }

    fn open(&self) -> io::Result<File> {
        // Queries can hold credentials.
        let open = || File::options().create(true).append(true).mode(0o600).open(&self.path);
        match (open(), self.path.parent()) {
            (Err(error), Some(directory)) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir_all(directory)?;
                open()
            }
            (result, _) => result,
        }
    }

    fn rotate(&self) -> io::Result<()> {
        // A symlink stays in place, and its target is rotated.
        let path = fs::canonicalize(&self.path)?;
        let backup = |number: u32| {
            let mut name = path.clone().into_os_string();
            name.push(format!(".{number}"));
            name
        };

        for number in (1..BACKUPS).rev() {
            match fs::rename(backup(number), backup(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        fs::rename(&path, backup(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_bounds_the_files_and_keeps_the_newest_lines() {
        let directory = tempfile::tempdir().expect("create directory");
        let mut file = LogFile::new(&directory.path().join("logs/access"), 6);

        for number in 10..30 {
            file.append(format!("{number}\n").as_bytes()).expect("append");
        }

        let logs = directory.path().join("logs");
        let read = |name| fs::read_to_string(logs.join(name)).expect("read");
        assert_eq!(
            ["access.3", "access.2", "access.1", "access"].map(read),
            ["22\n23\n", "24\n25\n", "26\n27\n", "28\n29\n"]
        );
        assert_eq!(fs::read_dir(&logs).expect("list").count(), 4);
    }

    #[test]
    fn deleted_file_is_created_again() {
        let directory = tempfile::tempdir().expect("create directory");
        let path = directory.path().join("access");
        let mut file = LogFile::new(&path, 100);
        file.append(b"old\n").expect("append");

        fs::remove_file(&path).expect("remove");
        file.append(b"new\n").expect("append");

        assert_eq!(fs::read_to_string(&path).expect("read"), "new\n");
    }
}
