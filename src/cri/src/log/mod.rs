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

pub mod rotation;

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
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
    /// Set if the log rotates itself.
    limits: Option<rotation::Limits>,
    inner: Mutex<Inner>,
    dropped_writes: AtomicU64,
}

#[derive(Debug, Default)]
struct Inner {
    /// The open file and its size.
    file: Option<(File, u64)>,
    /// The file stays open between writes while this is not zero.
    holders: usize,
    /// The time of the last rotation, in Unix seconds.
    rotated_at: i64,
    is_finished: bool,
    partial: [Vec<u8>; 2],
    out: Vec<u8>,
}

impl Inner {
    /// Frees the descriptor and buffers of a log that nothing holds.
    fn release(&mut self) {
        if self.holders == 0 {
            (self.file, self.out) = (None, Vec::new());
            self.partial.iter_mut().filter(|line| line.is_empty()).for_each(Vec::shrink_to_fit);
        }
    }
}

/// Keeps the file of a [`CriLog`] open between writes.
#[derive(Debug)]
pub struct LogGuard(Arc<CriLog>);

impl Drop for LogGuard {
    fn drop(&mut self) {
        let mut inner = self.0.inner.lock();
        inner.holders -= 1;
        inner.release();
    }
}

impl CriLog {
    /// Opens the log at `path` for appending and keeps it open. With no path, all output is discarded.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created.
    pub fn open(path: Option<&Path>, clock: SharedClock) -> io::Result<Self> {
        let inner = Inner { file: path.map(open_append).transpose()?, holders: 1, ..Inner::default() };
        Ok(Self::new(path, None, clock, inner))
    }

    /// Returns a log that has no descriptor between writes, except while it is [held](Self::hold). With `limits`, the first line
    /// creates the file and the log rotates itself. Without them, the file is created now and the kubelet rotates it.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created.
    pub fn on_demand(path: Option<&Path>, limits: Option<rotation::Limits>, clock: SharedClock) -> io::Result<Self> {
        path.filter(|_| limits.is_none()).map_or(Ok(()), create)?;
        Ok(Self::new(path, limits, clock, Inner::default()))
    }

    fn new(path: Option<&Path>, limits: Option<rotation::Limits>, clock: SharedClock, inner: Inner) -> Self {
        let path = path.map(Path::to_owned);
        Self { clock, path, limits, inner: Mutex::new(inner), dropped_writes: AtomicU64::new(0) }
    }

    /// Keeps the file open, from the next write until the guard is dropped.
    pub fn hold(self: &Arc<Self>) -> LogGuard {
        self.inner.lock().holders += 1;
        LogGuard(self.clone())
    }

    /// Reopens the path after a log rotation.
    ///
    /// # Errors
    /// Fails if the new file cannot be created, in which case the old one stays in use.
    pub fn reopen(&self) -> io::Result<()> {
        if let Some(path) = &self.path {
            let mut inner = self.inner.lock();
            inner.file = Some(open_append(path)?);
            inner.release();
        }
        Ok(())
    }

    /// Appends container output. An unterminated line is buffered until its newline arrives.
    pub fn write(&self, stream: Stream, bytes: &[u8]) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        if self.path.is_none() {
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
        inner.is_finished = true;
    }

    /// Returns the number of writes dropped because of I/O errors.
    pub fn dropped_writes(&self) -> u64 {
        self.dropped_writes.load(Ordering::Relaxed)
    }

    fn flush(&self, inner: &mut Inner) {
        if inner.out.is_empty() {
            return;
        }

        if let Err(error) = self.append(inner)
            && self.dropped_writes.fetch_add(1, Ordering::Relaxed) == 0
        {
            tracing::warn!(path = ?self.path, %error, "failed to write container log; dropping lines");
        }

        // Do not hold on to the memory of a burst.
        if inner.out.capacity() > 4 * WRITE_BYTES_MAX {
            inner.out = Vec::new();
        }
        inner.release();
    }

    fn append(&self, inner: &mut Inner) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let (file, size) = match &mut inner.file {
            Some(open) => open,
            // The kubelet may have removed the Pod's directory.
            None if inner.is_finished && !path.exists() => return Ok(()),
            closed => closed.insert(open_append(path)?),
        };
        file.write_all(&inner.out)?;
        *size += inner.out.len() as u64;

        if let Some(limits) = self.limits.filter(|limits| *size > limits.bytes_max)
            && let Err(error) = self.rotate(inner, path, limits)
        {
            tracing::warn!(%error, path = %path.display(), "failed to rotate container log");
        }
        Ok(())
    }

    fn rotate(&self, inner: &mut Inner, path: &Path, limits: rotation::Limits) -> io::Result<()> {
        let now = self.clock.now().as_second();
        if now.abs_diff(inner.rotated_at) < rotation::INTERVAL.as_secs() {
            return Ok(());
        }

        inner.rotated_at = now;
        rotation::rename(path, &self.clock)?;
        inner.file = None;
        create(path)?;
        rotation::remove_excess(path, limits.files_max)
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

/// Creates an empty log and its directory, unless the log exists.
///
/// # Errors
/// Fails if the file or its directory cannot be created.
pub fn create(path: &Path) -> io::Result<()> {
    open_append(path).map(drop)
}

/// Returns the file and its size.
fn open_append(path: &Path) -> io::Result<(File, u64)> {
    let open = || OpenOptions::new().create(true).append(true).open(path);
    let file = match (open(), path.parent()) {
        (Err(error), Some(dir)) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(dir).and_then(|()| open())?
        }
        (opened, _) => opened?,
    };
    let size = file.metadata()?.len();
    Ok((file, size))
}

#[cfg(test)]
mod tests {
    use component_base::clock::{Clock, ManualClock};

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

    fn managed_log(dir: &Path) -> (Arc<CriLog>, PathBuf, Arc<ManualClock>) {
        let path = dir.join("pod/container/0.log");
        let clock = Arc::new(ManualClock::new(TIMESTAMP.parse().expect("a timestamp")));
        let limits = Some(rotation::Limits { bytes_max: 10, files_max: 3 });
        (Arc::new(CriLog::on_demand(Some(&path), limits, clock.clone()).expect("a log")), path, clock)
    }

    #[test]
    fn on_demand_log_is_created_by_the_first_line_and_open_only_while_held() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, _, _) = managed_log(dir.path());
        let is_open = || log.inner.lock().file.is_some();
        log.write(Stream::Stdout, b"no line yet");
        assert!(!dir.path().join("pod").exists());

        log.write(Stream::Stdout, b"\n");
        assert!(dir.path().join("pod").exists() && !is_open());

        let guard = log.hold();
        log.write(Stream::Stdout, b"two\n");
        assert!(is_open());
        drop(guard);
        assert!(!is_open());

        log.finish();
        fs::remove_dir_all(dir.path().join("pod")).expect("remove directory");
        log.write(Stream::Stdout, b"late\n");
        assert!(!dir.path().join("pod").exists());
    }

    #[test]
    fn managed_log_rotates_once_per_interval_and_keeps_the_newest_files() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (log, path, clock) = managed_log(dir.path());
        for number in 0..8 {
            log.write(Stream::Stdout, format!("{number}\n").as_bytes());
            clock.set(clock.now() + rotation::INTERVAL / 2);
        }

        let files = rotation::rotated_files(&path).expect("list files").into_iter().chain([path]);
        let numbers = |file: PathBuf| read(&file).lines().filter_map(|line| line.chars().last()).collect::<String>();
        assert_eq!(Vec::from_iter(files.map(numbers)), ["34", "56", "7"]);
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
