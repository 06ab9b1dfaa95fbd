//! Writes a container's stdout and stderr in the CRI log format.
//!
//! ```text
//! 2026-11-24T02:00:00.000000000Z stdout F a full line
//! 2026-11-24T02:00:00.000000000Z stderr P a partial line: too long, or unterminated
//! ```
//!
//! Each write by the container becomes one write to the file, with no thread or channel in between. The file may be
//! rotated at any time: [`CriLog::reopen`] creates a new file at the same path, and a line in progress continues there.
//! If the log cannot be written (a full disk), lines are dropped and counted, and the container keeps running.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use component_base::SharedClock;
use parking_lot::Mutex;

/// Longer lines are split into partial (`P`) entries, as in containerd.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// The usual upper bound on the size of one write.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;

/// The output stream that a log entry came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// The log of one container.
#[derive(Debug)]
pub struct CriLog {
    clock: SharedClock,
    path: Option<PathBuf>,
    inner: Mutex<Inner>,
    dropped_writes: AtomicU64,
}

#[derive(Debug, Default)]
struct Inner {
    file: Option<File>,
    partial: [Vec<u8>; 2],
    out: Vec<u8>,
}

impl CriLog {
    /// Opens the log at `path` for appending. With no path, all output is discarded.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created.
    pub fn open(path: Option<&Path>, clock: SharedClock) -> io::Result<Self> {
        let file = path.map(open_append).transpose()?;
        let inner = Mutex::new(Inner { file, ..Inner::default() });
        Ok(Self { clock, path: path.map(Path::to_owned), inner, dropped_writes: AtomicU64::new(0) })
    }

    /// Reopens the path after a log rotation.
    ///
    /// # Errors
    /// Fails if the new file cannot be created, in which case the old one stays in use.
    pub fn reopen(&self) -> io::Result<()> {
        if let Some(path) = &self.path {
            let file = open_append(path)?;
            self.inner.lock().file = Some(file);
        }
        Ok(())
    }

    /// Appends container output. An unterminated line is buffered until its newline arrives.
    pub fn write(&self, stream: Stream, bytes: &[u8]) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        if inner.file.is_none() {
            return;
        }

        let timestamp = self.clock.now().strftime("%Y-%m-%dT%H:%M:%S%.9fZ").to_string();
        inner.out.clear();

        let partial = &mut inner.partial[stream as usize];
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, terminated) = match line.strip_suffix(b"\n") {
                Some(text) => (text, true),
                None => (line, false),
            };
            let mut text = text;
            while partial.len() + text.len() > LINE_BYTES_MAX {
                let (part, rest) = text.split_at(LINE_BYTES_MAX - partial.len());
                partial.extend_from_slice(part);
                push_line(&mut inner.out, &timestamp, stream, 'P', partial);
                partial.clear();
                text = rest;
            }

            partial.extend_from_slice(text);
            if terminated {
                push_line(&mut inner.out, &timestamp, stream, 'F', partial);
                partial.clear();
            }
        }

        self.flush(inner);
    }

    /// Flushes unterminated lines as partial entries. Call it after the container has exited.
    pub fn finish(&self) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        let timestamp = self.clock.now().strftime("%Y-%m-%dT%H:%M:%S%.9fZ").to_string();
        inner.out.clear();
        for stream in [Stream::Stdout, Stream::Stderr] {
            let partial = std::mem::take(&mut inner.partial[stream as usize]);
            if !partial.is_empty() {
                push_line(&mut inner.out, &timestamp, stream, 'P', &partial);
            }
        }
        self.flush(inner);
    }

    /// Returns the number of writes dropped because of I/O errors.
    pub fn dropped_writes(&self) -> u64 {
        self.dropped_writes.load(Ordering::Relaxed)
    }

    fn flush(&self, inner: &mut Inner) {
        if inner.out.is_empty() {
            return;
        }

        if let Some(file) = &mut inner.file
            && let Err(error) = file.write_all(&inner.out)
            && self.dropped_writes.fetch_add(1, Ordering::Relaxed) == 0
        {
            tracing::warn!(path = ?self.path, %error, "failed to write container log; dropping lines");
        }

        // Do not hold on to the memory of a burst.
        if inner.out.capacity() > 4 * WRITE_BYTES_MAX {
            inner.out = Vec::new();
        }
    }
}

fn push_line(out: &mut Vec<u8>, timestamp: &str, stream: Stream, tag: char, text: &[u8]) {
    out.extend_from_slice(timestamp.as_bytes());
    out.push(b' ');
    out.extend_from_slice(stream.name().as_bytes());
    out.extend_from_slice(&[b' ', tag as u8, b' ']);
    out.extend_from_slice(text);
    out.push(b'\n');
}

fn open_append(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use component_base::clock::ManualClock;

    use super::*;

    const TIMESTAMP: &str = "2026-11-24T02:00:00.120000000Z";

    fn log(dir: &Path) -> (CriLog, PathBuf) {
        let path = dir.join("pod/container/0.log");
        let clock = ManualClock::new(TIMESTAMP.parse().expect("a timestamp"));
        (CriLog::open(Some(&path), Arc::new(clock)).expect("a log"), path)
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).expect("a log").replace(TIMESTAMP, "T")
    }

    #[test]
    fn lines_are_tagged_and_streams_do_not_mix() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path) = log(dir.path());
        log.write(Stream::Stdout, b"one\ntw");
        log.write(Stream::Stderr, b"oops\n");
        log.write(Stream::Stdout, b"o\n\n");
        assert_eq!(read(&path), "T stdout F one\nT stderr F oops\nT stdout F two\nT stdout F \n");
    }

    #[test]
    fn unterminated_line_is_flushed_as_partial() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path) = log(dir.path());
        log.write(Stream::Stdout, b"no end");
        assert_eq!(read(&path), "");
        log.finish();
        assert_eq!(read(&path), "T stdout P no end\n");
    }

    #[test]
    fn long_line_is_split_without_losing_bytes() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path) = log(dir.path());
        log.write(Stream::Stdout, &[b'a'; 10]);
        log.write(Stream::Stdout, &[b'x'; 2 * LINE_BYTES_MAX]);
        log.write(Stream::Stdout, b"\n");
        let text = read(&path);
        let tags: Vec<&str> = text.lines().map(|line| &line[9..10]).collect();
        assert_eq!(tags, ["P", "P", "F"]);
        let bytes: usize = text.lines().map(|line| line.len() - 11).sum();
        assert_eq!(bytes, 2 * LINE_BYTES_MAX + 10);
    }

    #[test]
    fn line_in_progress_continues_after_rotation() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path) = log(dir.path());
        log.write(Stream::Stdout, b"old\nbeg");
        fs::rename(&path, path.with_extension("1")).expect("rotated");
        log.reopen().expect("reopened");
        log.write(Stream::Stdout, b"un\n");
        assert_eq!(read(&path), "T stdout F begun\n");
        assert_eq!(read(&path.with_extension("1")), "T stdout F old\n");
    }

    #[test]
    fn non_utf8_bytes_are_preserved() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path) = log(dir.path());
        log.write(Stream::Stdout, &[0xff, 0, 0xfe, b'\n']);
        let bytes = fs::read(&path).expect("a log");
        assert!(bytes.ends_with(&[b'F', b' ', 0xff, 0, 0xfe, b'\n']));
    }

    #[test]
    fn full_disk_drops_and_counts_writes() {
        test_support::skip_unless!(Path::new("/dev/full").exists(), "requires /dev/full");
        let clock = ManualClock::new(TIMESTAMP.parse().expect("a timestamp"));
        let log = CriLog::open(Some(Path::new("/dev/full")), Arc::new(clock)).expect("a log");
        log.write(Stream::Stdout, b"lost\n");
        assert_eq!(log.dropped_writes(), 1);
    }
}
