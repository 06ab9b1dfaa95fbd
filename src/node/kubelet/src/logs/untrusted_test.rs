//! Logs and termination messages that a compromised worker has replaced.

use std::{fs, io, os::unix::fs::symlink, path::PathBuf};

use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;

use super::{cursor::Cursor, head, tail};

const ENTRY: &str = "2026-11-24T02:30:00Z stdout F secret\n";

/// Returns a directory with a file `secret`, and the path of a log in it.
fn fixture() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::write(dir.path().join("secret"), ENTRY).expect("a file");
    let log = dir.path().join("0.log");
    (dir, log)
}

#[tokio::test]
async fn symlink_is_not_read() {
    let (dir, log) = fixture();
    symlink("secret", &log).expect("a symlink");
    assert_eq!(head(&dir.path().join("secret"), 100).as_deref(), Some(ENTRY));

    assert_eq!(head(&log, 100), None);
    assert_eq!(tail(&log, 100), None);
    assert!(Cursor::open(&log, None, false).await.is_err());
}

#[tokio::test]
async fn symlink_among_the_rotated_files_is_not_read() {
    let (dir, log) = fixture();
    fs::write(&log, "").expect("a log");
    symlink("secret", dir.path().join("0.log.20261124-023000")).expect("a symlink");

    assert!(Cursor::open(&log, None, false).await.is_err());
}

#[test]
fn log_is_not_created_through_a_symlink() {
    let (dir, log) = fixture();
    symlink("created", &log).expect("a symlink");

    assert!(cri::log::create(&log).is_err());
    assert!(!dir.path().join("created").exists());
}

#[tokio::test]
async fn fifo_does_not_block() {
    let (_dir, log) = fixture();
    mkfifoat(CWD, &log, Mode::RWXU).expect("a FIFO");

    assert_eq!(head(&log, 100), None);
    assert_eq!(tail(&log, 100), None);
    assert!(cri::log::create(&log).is_err());
    assert!(Cursor::open(&log, None, false).await.is_err());
}

#[tokio::test]
async fn huge_file_without_newlines_is_rejected() {
    let (_dir, log) = fixture();
    fs::File::create(&log).and_then(|file| file.set_len(1 << 40)).expect("a sparse file");

    let mut cursor = Cursor::open(&log, None, false).await.expect("open succeeds");
    assert_eq!(cursor.read().await.expect_err("no entry").kind(), io::ErrorKind::InvalidData);
    assert!(Cursor::open(&log, Some(1), false).await.is_err());
}

#[tokio::test]
async fn hard_links_do_not_make_a_follower_loop() {
    let (dir, log) = fixture();
    for name in ["0.log.1", "0.log.2"] {
        fs::hard_link(dir.path().join("secret"), dir.path().join(name)).expect("a hard link");
    }

    let mut follower = Cursor::open(&log, None, true).await.expect("open succeeds");

    assert_eq!(follower.read().await.expect("read succeeds"), Some(ENTRY.into()));
    assert_eq!(follower.read().await.expect("read succeeds"), None);
}
