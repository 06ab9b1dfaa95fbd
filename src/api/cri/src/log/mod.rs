//! Writes a container's stdout and stderr in the CRI log format.
//!
//! ```text
//! 2026-11-24T02:00:00.000000000Z stdout F a full line
//! 2026-11-24T02:00:00.000000000Z stderr P a partial line: too long, or unterminated
//! ```
//!
//! Each write by the container becomes one write to the file, with no thread or channel in between. A log with
//! [limits](rotation::Limits) rotates itself before it would exceed them. The kubelet may rotate any other at any time:
//! [`CriLog::reopen`] creates a new file at the same path, and a line in progress continues there.
//!
//! A log never blocks its container. When the disk is full or down to the store's reserve ([`fs_utils::disk_budget`]), the log removes
//! its oldest files and then drops lines. It resumes at the start of a line.

mod file;
mod link;
pub mod rotation;
mod storage;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use component_base::SharedClock;
use file::LogFile;
pub use link::Link;
use memchr::{memchr, memrchr};
use parking_lot::Mutex;
pub use storage::{Create, LocalStorage, Storage, create};

/// Longer lines are split into partial (`P`) entries, as in containerd.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// The usual upper bound on the size of one write.
pub const WRITE_BYTES_MAX: usize = 64 * 1024;

/// The tag of an entry that ends a line.
const FULL: u8 = b'F';
/// The tag of an entry that the next one continues.
const PARTIAL: u8 = b'P';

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
    inner: Mutex<Inner>,
    dropped_writes: AtomicU64,
}

#[derive(Debug, Default)]
struct Inner {
    /// `None` if all output is discarded.
    file: Option<LogFile>,
    /// The file stays open between writes while this is not zero.
    holders: usize,
    is_finished: bool,
    lines: [Line; 2],
    /// The entries of the current write.
    out: Vec<u8>,
}

/// The line in progress of one stream.
#[derive(Debug, Default)]
struct Line {
    /// Text that is not in an entry yet.
    text: Vec<u8>,
    /// Whether the last stored entry is partial, so that readers would append the next one to it.
    is_open: bool,
    /// Whether entries were dropped since the last stored one.
    follows_gap: bool,
    /// Whether a part of this line was dropped, in which case the rest is too.
    is_dropped: bool,
}

impl Inner {
    /// Frees the descriptor and buffers of a log that nothing holds.
    fn release(&mut self) {
        if self.holders == 0 {
            self.file.iter_mut().for_each(LogFile::close);
            self.out = Vec::new();
            self.lines.iter_mut().filter(|line| line.text.is_empty()).for_each(|line| line.text.shrink_to_fit());
        }
    }
}

impl Line {
    /// Moves the text to an entry in `out`. `prefix` is the entry's timestamp and stream.
    fn end_entry(&mut self, out: &mut Vec<u8>, prefix: &str, tag: u8) {
        if self.is_dropped {
            self.is_dropped = tag == PARTIAL;
        } else {
            if out.is_empty() && self.follows_gap && self.is_open {
                // End the line whose rest was dropped.
                push_entry(out, prefix, FULL, b"");
            }
            push_entry(out, prefix, tag, &self.text);
        }
        self.text.clear();
    }

    /// Records which entries of a write were stored and which were dropped.
    fn record(&mut self, stored: &[u8], dropped: &[u8], prefix: &str) {
        let ends_with_partial = |entries: &[u8]| {
            let entries = entries.strip_suffix(b"\n")?;
            let last_start = memrchr(b'\n', entries).map_or(0, |end| end + 1);
            Some(entries.get(last_start + prefix.len()) == Some(&PARTIAL))
        };
        self.is_open = ends_with_partial(stored).unwrap_or(self.is_open);
        self.follows_gap = !dropped.is_empty();
        self.is_dropped = ends_with_partial(dropped).unwrap_or(false);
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
    /// Opens the log at `path` for appending and keeps it open. With no path, all output is discarded. With `limits`, the log rotates
    /// itself. Without them, the kubelet rotates it.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created, unless there are `limits`: the first line then tries again.
    pub fn open(path: Option<&Path>, limits: Option<rotation::Limits>, clock: SharedClock) -> io::Result<Self> {
        let mut file = path.map(|path| {
            LogFile::new(Arc::new(LocalStorage { path: path.to_owned(), limits, clock: clock.clone() }), limits)
        });
        if let Some(Err(error)) = file.as_mut().map(|file| file.open(Create::Always))
            && limits.is_none()
        {
            return Err(error);
        }
        Ok(Self::new(clock, Inner { file, holders: 1, ..Inner::default() }))
    }

    /// Returns a log that has no descriptor between writes, except while it is [held](Self::hold). The first line creates the file.
    /// With `limits`, the log rotates itself.
    pub fn on_demand(storage: Option<Arc<dyn Storage>>, limits: Option<rotation::Limits>, clock: SharedClock) -> Self {
        let file = storage.map(|storage| LogFile::new(storage, limits));
        Self::new(clock, Inner { file, ..Inner::default() })
    }

    fn new(clock: SharedClock, inner: Inner) -> Self {
        Self { clock, inner: Mutex::new(inner), dropped_writes: AtomicU64::new(0) }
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
        let mut inner = self.inner.lock();
        inner.file.as_mut().map_or(Ok(()), |file| file.open(Create::Always))?;
        inner.release();
        Ok(())
    }

    /// Appends container output. An unterminated line is buffered until its newline arrives.
    pub fn write(&self, stream: Stream, mut bytes: &[u8]) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        if inner.file.is_none() {
            return;
        }

        let prefix = self.prefix(stream);
        let line = &mut inner.lines[stream as usize];
        while !bytes.is_empty() {
            let end = memchr(b'\n', bytes);
            let mut text = &bytes[..end.unwrap_or(bytes.len())];
            bytes = end.map_or(&[], |end| &bytes[end + 1..]);

            while line.text.len() + text.len() > LINE_BYTES_MAX {
                let (part, rest) = text.split_at(LINE_BYTES_MAX - line.text.len());
                line.text.extend_from_slice(part);
                line.end_entry(&mut inner.out, &prefix, PARTIAL);
                text = rest;
            }

            line.text.extend_from_slice(text);
            if end.is_some() {
                line.end_entry(&mut inner.out, &prefix, FULL);
            }
        }

        self.flush(inner, stream, &prefix);
    }

    /// Flushes unterminated lines as partial entries. Call it after the container has exited.
    pub fn finish(&self) {
        let mut inner = self.inner.lock();
        let inner = &mut *inner;
        for stream in [Stream::Stdout, Stream::Stderr] {
            let line = &mut inner.lines[stream as usize];
            if !line.text.is_empty() {
                let prefix = self.prefix(stream);
                line.end_entry(&mut inner.out, &prefix, PARTIAL);
                line.text = Vec::new();
                self.flush(inner, stream, &prefix);
            }
        }
        inner.is_finished = true;
    }

    /// Returns the number of writes that were dropped, in whole or in part, for lack of space or because of I/O errors.
    pub fn dropped_writes(&self) -> u64 {
        self.dropped_writes.load(Ordering::Relaxed)
    }

    /// Returns the start of an entry, up to its tag.
    fn prefix(&self, stream: Stream) -> String {
        format!("{:.9} {} ", self.clock.now(), stream.name())
    }

    fn flush(&self, inner: &mut Inner, stream: Stream, prefix: &str) {
        let Some(file) = inner.file.as_mut().filter(|_| !inner.out.is_empty()) else { return };

        let is_removed = inner.is_finished && !file.is_open() && file.open(Create::Never).is_err();
        let mut dropped = inner.out.as_slice();
        if !is_removed
            && let Err(error) = file.append(&mut dropped, &self.clock)
            && self.dropped_writes.fetch_add(1, Ordering::Relaxed) == 0
        {
            tracing::warn!(log = ?file.storage, %error, "failed to write container log; dropping lines");
        }
        let stored = &inner.out[..inner.out.len() - dropped.len()];
        inner.lines[stream as usize].record(stored, dropped, prefix);

        inner.out.clear();
        // Do not hold on to the memory of a burst.
        if inner.out.capacity() > 4 * WRITE_BYTES_MAX {
            inner.out = Vec::new();
        }
        inner.release();
    }
}

fn push_entry(out: &mut Vec<u8>, prefix: &str, tag: u8, text: &[u8]) {
    out.extend_from_slice(prefix.as_bytes());
    out.extend_from_slice(&[tag, b' ']);
    out.extend_from_slice(text);
    out.push(b'\n');
}
