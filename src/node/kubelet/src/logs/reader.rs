//! Reads container logs, with support for `tail`, `since` and `follow`.

use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use fs_utils::watch::FsWatch;
use jiff::Timestamp;
use tokio::sync::mpsc;

use super::{cursor::Cursor, line};

/// The options of a log request, as in `PodLogOptions`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Keep streaming as the log grows.
    pub follow: bool,
    /// Return only this many lines from the end.
    pub tail: Option<usize>,
    /// Return only lines written at or after this time.
    pub since: Option<Timestamp>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Maximum number of bytes to return.
    pub limit: Option<usize>,
    /// Return only `stdout` or only `stderr`.
    pub stream: Option<String>,
}

/// Sends the log at `path` to `sink`. When following, continues until `ended` resolves and the log is drained, or until
/// the receiver is dropped.
pub async fn follow(
    path: PathBuf,
    options: Options,
    files: FsWatch,
    ended: impl Future<Output = ()>,
    sink: mpsc::Sender<std::io::Result<Bytes>>,
) {
    let sent = tokio::select! {
        sent = send(&path, &options, &files, ended, &sink) => sent,
        () = sink.closed() => return,
    };
    if let Err(error) = sent {
        // The receiver may already be gone.
        let _ = sink.send(Err(error)).await;
    }
}

async fn send(
    path: &Path,
    options: &Options,
    files: &FsWatch,
    ended: impl Future<Output = ()>,
    sink: &mpsc::Sender<std::io::Result<Bytes>>,
) -> std::io::Result<()> {
    // Watch before the first read, so that no change is missed. The directory's watch covers writes and rotations.
    let mut changes = if options.follow { Some(files.watch(path.parent().unwrap_or(path))?) } else { None };
    let mut cursor = Cursor::open(path, options.tail, options.follow).await?;
    let mut output = Output { options, sent: 0 };
    tokio::pin!(ended);

    loop {
        while let Some(entries) = cursor.read().await? {
            let (text, is_done) = output.render(&entries);
            let is_closed = !text.is_empty() && sink.send(Ok(text)).await.is_err();
            if is_closed || is_done {
                return Ok(());
            }
        }

        let Some(watch) = &changes else { return Ok(()) };
        let has_ended = tokio::select! {
            () = watch.changed() => false,
            () = &mut ended => true,
        };
        if has_ended {
            // Read once more to drain the output written before the container exited.
            changes = None;
        }
    }
}

struct Output<'a> {
    options: &'a Options,
    sent: usize,
}

impl Output<'_> {
    /// Converts whole log entries to the requested output. Also returns whether the byte limit was reached.
    fn render(&mut self, entries: &[u8]) -> (Bytes, bool) {
        let mut text = BytesMut::with_capacity(entries.len());
        for raw in entries.split_inclusive(|byte| *byte == b'\n') {
            let Some(line) = line::parse(raw) else { continue };
            if self.options.stream.as_ref().is_some_and(|stream| stream.as_bytes() != line.stream) {
                continue;
            }

            if let (Some(since), Some(time)) = (self.options.since, line.time())
                && time < since
            {
                continue;
            }

            if self.options.timestamps {
                text.extend_from_slice(line.timestamp);
                text.extend_from_slice(b" ");
            }

            text.extend_from_slice(line.content);
            if line.is_full {
                text.extend_from_slice(b"\n");
            }
        }

        if let Some(limit) = self.options.limit
            && self.sent + text.len() >= limit
        {
            text.truncate(limit - self.sent);
            self.sent = limit;
            return (text.freeze(), true);
        }

        self.sent += text.len();
        (text.freeze(), false)
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, time::Duration};

    use super::*;

    fn raw(lines: std::ops::Range<u32>) -> String {
        lines.map(|n| format!("2026-11-24T02:30:{n:02}Z stdout F line {n}\n")).collect()
    }

    async fn read(text: &str, options: Options) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, text).expect("a log");
        read_at(path, options).await
    }

    async fn read_at(path: PathBuf, options: Options) -> String {
        let (sink, mut source) = mpsc::channel(16);
        let files = FsWatch::new().expect("inotify");
        follow(path, options, files, std::future::pending(), sink).await;
        let mut output = Vec::new();
        while let Some(chunk) = source.recv().await {
            output.extend_from_slice(&chunk.expect("no error"));
        }
        String::from_utf8(output).expect("text")
    }

    #[tokio::test]
    async fn log_options_filter_and_limit_output() {
        let log = format!("{}2026-11-24T02:30:58Z stderr P half\n2026-11-24T02:30:59Z stderr F -full\n", raw(0..3));
        assert_eq!(read(&log, Options::default()).await, "line 0\nline 1\nline 2\nhalf-full\n");
        let tail = Options { tail: Some(3), ..Default::default() };
        assert_eq!(read(&log, tail).await, "line 2\nhalf-full\n");
        assert_eq!(read(&log, Options { tail: Some(0), ..Default::default() }).await, "");
        assert_eq!(read(&log, Options { limit: Some(9), ..Default::default() }).await, "line 0\nli");
        let since = "2026-11-24T02:30:02Z".parse().ok();
        let since = Options { since, timestamps: true, stream: Some("stdout".to_owned()), ..Default::default() };
        assert_eq!(read(&log, since).await, "2026-11-24T02:30:02Z line 2\n");
    }

    #[tokio::test]
    async fn tail_does_not_count_an_entry_that_is_being_written() {
        let log = raw(0..3) + "2026-11-24T02:30:03Z stdout F li";
        assert_eq!(read(&log, Options { tail: Some(1), ..Default::default() }).await, "line 2\n");
    }

    #[tokio::test]
    async fn latest_rotated_file_is_included() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        for (name, lines) in [("0.log.20261124-023000", 0..2), ("0.log.20261124-023100", 2..5), ("0.log", 5..7)] {
            std::fs::write(dir.path().join(name), raw(lines)).expect("a log");
        }

        let text = |lines: std::ops::Range<u32>| lines.map(|n| format!("line {n}\n")).collect::<String>();
        for (tail, expected) in [(None, 2..7), (Some(9), 2..7), (Some(3), 4..7), (Some(2), 5..7), (Some(1), 6..7)] {
            assert_eq!(read_at(path.clone(), Options { tail, ..Default::default() }).await, text(expected), "{tail:?}");
        }

        // The runtime has not reopened the log yet.
        std::fs::remove_file(&path).expect("removal succeeds");
        assert_eq!(read_at(path, Options { tail: Some(1), ..Default::default() }).await, text(4..5));
    }

    #[tokio::test]
    async fn follow_handles_growth_rotation_and_container_exit() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, raw(0..1)).expect("a log");
        let files = FsWatch::new().expect("inotify");
        tokio::spawn(files.clone().run());

        let (sink, mut source) = mpsc::channel(16);
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let options = Options { follow: true, ..Default::default() };
        let ended = async move {
            let _ = ended.await;
        };
        let following = tokio::spawn(follow(path.clone(), options, files, ended, sink));
        let mut seen = String::new();
        let mut next = async |expected: &str| {
            while seen != expected {
                let chunk = tokio::time::timeout(Duration::from_secs(5), source.recv()).await.expect("no timeout");
                seen.push_str(std::str::from_utf8(&chunk.expect("open").expect("no error")).expect("text"));
            }
            seen.clear();
        };
        next("line 0\n").await;

        let mut file = std::fs::OpenOptions::new().append(true).open(&path).expect("the log");
        file.write_all(raw(1..3).as_bytes()).expect("more");
        next("line 1\nline 2\n").await;
        std::fs::rename(&path, dir.path().join("0.log.old")).expect("a rotation");
        std::fs::write(&path, raw(3..4)).expect("a new log");
        next("line 3\n").await;
        end.send(()).expect("the follower is running");
        tokio::time::timeout(Duration::from_secs(5), following).await.expect("no timeout").expect("no panic");
    }

    #[tokio::test]
    async fn follower_keeps_order_across_rotations_between_its_reads() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        // Each line gets a file, and four files are kept.
        let limits = cri::log::rotation::Limits { bytes_max: 0, files_max: 4 };
        let clock = std::sync::Arc::new(component_base::SystemClock);
        let log = cri::log::CriLog::open(Some(&path), Some(limits), clock).expect("a log");
        let write = |text: &str| log.write(cri::log::Stream::Stdout, text.as_bytes());
        let read = async |cursor: &mut Cursor| {
            let options = Options::default();
            let mut text = Vec::new();
            while let Some(entries) = cursor.read().await.expect("read succeeds") {
                text.extend(Output { options: &options, sent: 0 }.render(&entries).0);
            }
            String::from_utf8(text).expect("text")
        };

        let mut follower = Cursor::open(&path, None, true).await.expect("open succeeds");
        write("1\n2\n3\n");
        assert_eq!(read(&mut follower).await, "1\n2\n3\n");

        // A request without `follow` ends with the output that existed when it began.
        let mut snapshot = Cursor::open(&path, None, false).await.expect("open succeeds");
        write("4\n5\n6\n7\n8\n9\n");
        assert_eq!(read(&mut snapshot).await, "2\n3\n");

        // A follower that has fallen behind continues with the oldest file.
        assert_eq!(read(&mut follower).await, "6\n7\n8\n9\n");
    }

    #[tokio::test]
    async fn follower_ignores_an_incomplete_entry_that_is_truncated() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, raw(0..1) + "2026-11-24T02:30:01Z stdout F torn").expect("a log");
        let mut follower = Cursor::open(&path, None, true).await.expect("open succeeds");
        assert_eq!(follower.read().await.expect("read succeeds"), Some(raw(0..1).into_bytes()));
        assert_eq!(follower.read().await.expect("read succeeds"), None);

        std::fs::write(&path, raw(0..1) + &raw(2..3)).expect("a log");
        assert_eq!(follower.read().await.expect("read succeeds"), Some(raw(2..3).into_bytes()));
    }

    #[tokio::test]
    async fn entry_of_another_runtime_may_be_very_long() {
        let line = "x".repeat(300_000) + "\n";
        assert_eq!(read(&format!("2026-11-24T02:30:00Z stdout F {line}"), Options::default()).await, line);
    }

    proptest::proptest! {
        #[test]
        fn tail_returns_last_lines(lengths in proptest::collection::vec(0usize..5_000, 0..60), tail in 0usize..70) {
            let lines: Vec<String> = lengths.iter().map(|length| format!("{}\n", "x".repeat(*length))).collect();
            let expected: String = lines[lines.len().saturating_sub(tail)..].concat();
            let log: String =
                lines.iter().map(|line| format!("2026-11-24T02:30:00Z stdout F {line}")).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let found = runtime.block_on(read(&log, Options { tail: Some(tail), ..Default::default() }));
            proptest::prop_assert_eq!(found, expected);
        }
    }
}
