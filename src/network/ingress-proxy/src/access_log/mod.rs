//! The access log: one line of JSON for each request.
//!
//! ```text
//!   Record, when dropped ─► bounded queue ─► the log's thread ─► LogFile
//! ```
//!
//! No request waits for the disk. A line that does not fit in the queue, or cannot be written, is dropped and counted.

mod file;
mod record;

use std::{
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use cluster_network::{Problem, ProblemKind, Problems};
use component_base::SharedClock;
use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;

pub use record::Record;

use crate::Config;
use file::LogFile;

const MAX_QUEUE_BYTES: usize = 1024 * 1024;
/// The size at which the file is rotated.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;
/// The pause after a write, so that a busy proxy writes many lines at once.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const PROBLEM_KEY: &str = "ingress/access-log";

/// The log's thread exits when this is dropped.
pub struct AccessLog(Arc<Queue>);

struct Queue {
    pending: Mutex<Pending>,
    changed: Condvar,
    dropped_lines: Counter,
    clock: SharedClock,
}

#[derive(Default)]
struct Pending {
    lines: Vec<u8>,
    is_closed: bool,
}

impl AccessLog {
    /// Starts the log's thread. A failure to write is reported as a problem until a write succeeds.
    pub fn open(path: &Path, config: &Config) -> Self {
        let queue = Arc::new(Queue::new(config.clock.clone()));
        config.metrics.register("ingress", |registry| {
            let help = "Access log lines that were not written";
            registry.register("access_log_dropped_lines", help, queue.dropped_lines.clone());
        });

        let writer = Writer { path: path.to_owned(), queue: queue.clone(), problems: config.problems.clone() };
        if let Err(error) = thread::Builder::new().name("ingress-log".to_owned()).spawn(|| writer.run()) {
            config.problems.set(PROBLEM_KEY, problem(path, &error));
        }
        Self(queue)
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.0.pending.lock().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Queue {
    fn new(clock: SharedClock) -> Self {
        Self { pending: Mutex::default(), changed: Condvar::new(), dropped_lines: Counter::default(), clock }
    }

    fn push(&self, line: &[u8]) {
        let mut pending = self.pending.lock();
        if pending.lines.len() + line.len() > MAX_QUEUE_BYTES {
            self.dropped_lines.inc();
            return;
        }
        pending.lines.extend_from_slice(line);
        drop(pending);
        self.changed.notify_one();
    }

    /// Blocks until there are lines. Returns `None` once the queue is closed and empty.
    fn take(&self) -> Option<Vec<u8>> {
        let mut pending = self.pending.lock();
        self.changed.wait_while(&mut pending, |pending| pending.lines.is_empty() && !pending.is_closed);
        Some(mem::take(&mut pending.lines)).filter(|lines| !lines.is_empty())
    }
}

struct Writer {
    path: PathBuf,
    queue: Arc<Queue>,
    problems: Problems,
}

impl Writer {
    fn run(self) {
        let mut file = LogFile::new(&self.path, MAX_FILE_BYTES);
        // This reports an unwritable path before the first request.
        self.write(&mut file, &[]);
        while let Some(lines) = self.queue.take() {
            self.write(&mut file, &lines);
            thread::sleep(WRITE_INTERVAL);
        }
    }

    fn write(&self, file: &mut LogFile, lines: &[u8]) {
        match file.append(lines) {
            Ok(()) => self.problems.clear(PROBLEM_KEY),
            Err(error) => {
                self.problems.set(PROBLEM_KEY, problem(&self.path, &error));
                self.queue.dropped_lines.inc_by(memchr::memchr_iter(b'\n', lines).count() as u64);
            }
        }
    }
}

fn problem(path: &Path, error: &io::Error) -> Problem {
    Problem {
        kind: ProblemKind::NetworkDegraded,
        reason: "AccessLogUnavailable",
        message: format!("failed to write the ingress access log {}: {error}", path.display()),
        object: None,
    }
}

#[cfg(test)]
mod tests {
    use component_base::SystemClock;

    use super::*;

    #[test]
    fn full_queue_drops_and_counts_whole_lines() {
        let queue = Queue::new(Arc::new(SystemClock));
        let line = vec![b'x'; MAX_QUEUE_BYTES / 3];

        (0..5).for_each(|_| queue.push(&line));

        assert_eq!(queue.dropped_lines.get(), 2);
        assert_eq!(queue.take().expect("lines").len(), 3 * line.len());
    }
}
