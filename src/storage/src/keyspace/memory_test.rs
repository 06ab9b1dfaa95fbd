//! Peak memory of installing a large snapshot and of small reads from a large keyspace. Each runs in its own process.

use std::{
    env,
    fs::File,
    io::{BufReader, BufWriter, Seek},
    process::Command,
};

use tempfile::TempDir;

use super::{
    Keyspace,
    tests::{open, put, txn},
};
use crate::{KeyRange, Op, OpResponse, RangeRequest};

/// The number and size of values: 200 MB in total.
const VALUES: (usize, usize) = (800, 256 << 10);
/// Limit on peak RSS, including RocksDB's buffers and tables: half of the data size.
const MAX_RSS: u64 = 100 << 20;

/// Returns the peak RSS of this process.
fn peak_rss() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

fn large_keyspace() -> (TempDir, Keyspace) {
    let (directory, keyspace) = open();
    let mut random = 1_u64;
    for n in 0..VALUES.0 {
        // Incompressible data.
        let value: String = (0..VALUES.1)
            .map(|_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                char::from((random >> 57) as u8)
            })
            .collect();
        txn(&keyspace, vec![put(&format!("{n}"), &value)]);
    }

    (directory, keyspace)
}

fn assert_rss_bounded() {
    assert!(peak_rss() < MAX_RSS, "peak RSS was {} MB", peak_rss() >> 20);
}

#[test]
#[ignore = "run as a subprocess by a test below"]
fn install_snapshot() {
    let (_source_directory, source) = large_keyspace();
    let mut snapshot = tempfile::tempfile().unwrap();
    source.pin(Vec::new()).write_to(BufWriter::new(&mut snapshot)).unwrap();
    let length = snapshot.stream_position().unwrap();
    assert!(length > 200 << 20, "{length}");
    snapshot.rewind().unwrap();
    let (_directory, keyspace) = open();
    txn(&keyspace, vec![put("old", "x")]);
    install(&keyspace, &snapshot);
    assert_eq!(keyspace.digest(), source.digest());
    assert_rss_bounded();
}

fn install(keyspace: &Keyspace, snapshot: &File) {
    keyspace.restore(BufReader::new(snapshot), |_, _| Ok(())).unwrap();
}

#[test]
#[ignore = "run as a subprocess by a test below"]
fn read_limited_ranges() {
    let (_directory, keyspace) = large_keyspace();
    let all = || RangeRequest::new(KeyRange::all());
    let requests = [
        RangeRequest { count_only: true, ..all() },
        RangeRequest { keys_only: true, ..all() },
        RangeRequest { limit: 1, ..all() },
    ];

    // The put comes last, so the ranges are served directly from disk.
    let result = txn(&keyspace, requests.into_iter().map(Op::Range).chain([put("x", "1")]).collect());
    for response in &result.responses[..3] {
        assert!(matches!(response, OpResponse::Range(found) if found.count == VALUES.0 as u64), "{response:?}");
    }
    assert_rss_bounded();
}

/// Runs one of the ignored tests above in a subprocess.
fn measure(test: &str) {
    let name = format!("keyspace::memory_test::{test}");
    let mut command = Command::new(env::current_exe().unwrap());
    let output = command.args(["--exact", &name, "--ignored", "--test-threads=1"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn installing_200_mb_snapshot_uses_bounded_memory() {
    measure("install_snapshot");
}

#[test]
fn limited_ranges_over_200_mb_use_bounded_memory() {
    measure("read_limited_ranges");
}
