//! The queue of events, and the thread that writes them.
//!
//! A slow disk delays new requests instead of losing events or blocking the executor. If a write fails, its event is
//! lost and requests continue, as in kube-apiserver's default `blocking` mode.

use std::{
    io::{self, Write},
    path::Path,
    sync::mpsc,
    thread,
};

use component_base::{SharedClock, tasks::supervised_sync};
use tokio::sync::watch;

use super::{
    event::Event,
    rotating_file::{RotatingFile, Rotation},
};

/// The size of the queue from which new requests wait.
const QUEUE_BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
pub(super) struct Log {
    lines: mpsc::Sender<Vec<u8>>,
    queued_bytes: watch::Sender<usize>,
}

impl Log {
    /// Opens the log at `path`, where `-` is standard output. The thread exits once this is dropped.
    pub fn open(path: &Path, rotation: Rotation, clock: SharedClock) -> io::Result<Self> {
        let mut file = (path != Path::new("-")).then(|| RotatingFile::open(path, rotation, clock)).transpose()?;
        let append = move |line: &[u8]| match &mut file {
            Some(file) => file.append(line),
            None => io::stdout().write_all(line),
        };

        let (lines, receiver) = mpsc::channel();
        let queued_bytes = watch::Sender::new(0);
        let queued = queued_bytes.clone();
        let write = move || supervised_sync("audit-log", || write_lines(&receiver, &queued, append));
        thread::Builder::new().name("audit-log".to_owned()).spawn(write)?;
        Ok(Self { lines, queued_bytes })
    }

    pub fn write(&self, event: &Event) {
        let mut line = serde_json::to_vec(event).expect("serializing to JSON cannot fail");
        line.push(b'\n');
        self.queued_bytes.send_modify(|queued| *queued += line.len());
        // The thread outlives the sender.
        let _ = self.lines.send(line);
    }

    pub async fn wait_for_capacity(&self) {
        self.wait_until_at_most(QUEUE_BYTES_MAX).await;
    }

    pub async fn flush(&self) {
        self.wait_until_at_most(0).await;
    }

    async fn wait_until_at_most(&self, bytes: usize) {
        // `self` holds a sender, so this cannot fail.
        let _ = self.queued_bytes.subscribe().wait_for(|queued| *queued <= bytes).await;
    }
}

fn write_lines(
    lines: &mpsc::Receiver<Vec<u8>>,
    queued_bytes: &watch::Sender<usize>,
    mut append: impl FnMut(&[u8]) -> io::Result<()>,
) {
    let mut lost = 0_u64;
    for line in lines {
        match append(&line) {
            Ok(()) if lost > 0 => {
                tracing::warn!(lost, "the audit log is writable again");
                lost = 0;
            }
            Ok(()) => {}
            Err(error) => {
                if lost == 0 {
                    tracing::error!(%error, "failed to write the audit log; events are lost until it is writable");
                }
                lost += 1;
            }
        }
        queued_bytes.send_modify(|queued| *queued -= line.len());
    }
}
