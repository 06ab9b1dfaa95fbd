//! Peak memory while applying a large log, measured in a subprocess.

use std::{env, process::Command};

use futures::TryStreamExt;
use openraft::{
    EntryPayload, RaftLogReader,
    storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine},
    testing::log::StoreBuilder,
};
use storage::Txn;

use super::{put_op, suite::TempStoreBuilder};
use crate::{
    TypeConfig,
    types::{Entry, LeaderId, LogId, Vote},
};

/// The number of 1 MiB entries to apply.
const ENTRIES: u64 = 200;
/// Limit on peak RSS. It is below the total size of the entries, although each is copied several times while it is
/// applied.
const MAX_RSS: u64 = 150 << 20;

/// Returns the peak RSS of this process.
fn peak_rss() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run as a subprocess by the test below"]
async fn apply_large_log() {
    let (_dir, mut log, mut machine) = TempStoreBuilder.build().await.unwrap();
    let leader_id = LeaderId { term: 1, node_id: 1 };
    for index in 0..ENTRIES {
        let success = vec![put_op(format!("{index}"), "x".repeat(1 << 20), 0)];
        let payload = EntryPayload::Normal(storage::Command::Txn(Txn { success, ..Txn::default() }));
        log.append([Entry { log_id: LogId { leader_id, index }, payload }], IOFlushed::noop()).await.unwrap();
        // Saving a vote waits until all earlier appends are on disk.
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
    }

    let mut reader = log.get_log_reader().await;
    let entries = reader.entries_stream(0..ENTRIES).await;
    let entries = entries.map_ok(|entry| -> EntryResponder<TypeConfig> { (entry, None) });
    machine.apply(Box::pin(entries)).await.unwrap();
    assert_eq!(machine.applied().map(|last| last.index), Some(ENTRIES - 1));
    assert!(peak_rss() < MAX_RSS, "peak RSS was {} MB", peak_rss() >> 20);
}

#[test]
fn applying_a_large_log_uses_bounded_memory() {
    let mut command = Command::new(env::current_exe().unwrap());
    let output =
        command.args(["--exact", "tests::memory::apply_large_log", "--ignored", "--test-threads=1"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}
