//! The `lag` fault: enough writes that an isolated follower needs a snapshot to catch up.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde_json::json;
use tokio::{task::JoinSet, time::timeout};

use super::Nemesis;
use crate::cluster::Server;

/// Writes needed to exceed the Raft log entries that a server retains after a snapshot.
const LAG_WRITES: u64 = 10_500;
/// Time limit for those writes.
const LAG_TIMEOUT: Duration = Duration::from_secs(40);
/// The fault ends early if no write succeeds for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The number of concurrent writers.
const LAG_WRITERS: usize = 48;

impl Nemesis {
    /// Writes through the other servers until the `isolated` one needs a snapshot.
    pub(super) async fn write_until_compacted(&self, isolated: Server) {
        let written = Arc::new(AtomicU64::new(0));
        let mut writers = JoinSet::new();
        let others: Vec<_> = (0..self.servers).filter(|other| *other != isolated).collect();
        for writer in 0..LAG_WRITERS {
            let client = self.cluster.client(others[writer % others.len()]);
            let written = written.clone();
            writers.spawn(async move {
                let path = format!("/api/v1/namespaces/default/configmaps/lag-{writer}");
                let body = |text: String| {
                    json!({"metadata": {"name": format!("lag-{writer}")}, "data": {"v": text}}).to_string()
                };
                let post =
                    http::Request::post("/api/v1/namespaces/default/configmaps").body(body(String::new()).into_bytes());

                // The ConfigMap may already exist.
                let _ = client.request_text(post.expect("a request")).await;
                let mut number: u64 = 0;
                while written.load(Ordering::Relaxed) < LAG_WRITES {
                    number += 1;
                    let patch = http::Request::patch(&path).header("content-type", "application/merge-patch+json");
                    let patch = patch.body(body(format!("{number}")).into_bytes()).expect("a request");
                    match client.request_text(patch).await {
                        Ok(_) => drop(written.fetch_add(1, Ordering::Relaxed)),
                        // A failed write does not matter here; back off and retry.
                        Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                    }
                }
            });
        }

        let all = async { while writers.join_next().await.is_some() {} };
        let stalled = async {
            let mut before = None;
            while before != Some(written.load(Ordering::Relaxed)) {
                before = Some(written.load(Ordering::Relaxed));
                tokio::time::sleep(STALL_TIMEOUT).await;
            }
        };

        tokio::select! {
            // Concurrent faults may prevent reaching the target.
            _ = timeout(LAG_TIMEOUT, all) => {}
            // Another server is down too, so there is no quorum until this one is back.
            () = stalled => {}
        }
    }
}
