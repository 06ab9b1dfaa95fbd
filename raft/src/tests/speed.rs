//! A write throughput benchmark. Run it with `cargo nextest run -p raft --run-ignored only puts_per_second
//! --no-capture`.

use std::time::{Duration, Instant};

use super::{put, single_server};
use crate::RaftStore;

const RUN: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, not a test"]
#[expect(clippy::print_stderr, reason = "prints its measurements")]
async fn puts_per_second() {
    let dir = tempfile::tempdir_in(".").unwrap();
    let store = RaftStore::open(dir.path(), single_server()).await.unwrap();
    eprintln!("opened, {} MB resident", resident_bytes() >> 20);

    let value = "x".repeat(1024);
    for writers in [1_usize, 32, 256] {
        let started = Instant::now();
        let runs = (0..writers).map(|writer| {
            let (store, value) = (store.clone(), value.clone());
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while started.elapsed() < RUN {
                    let start = Instant::now();
                    put(&store, format!("{writers}/{writer}/{}", latencies.len()), value.clone()).await.unwrap();
                    latencies.push(start.elapsed());
                }
                latencies
            })
        });
        let mut latencies: Vec<Duration> =
            futures::future::join_all(runs).await.into_iter().flat_map(Result::unwrap).collect();
        latencies.sort_unstable();

        let rate = latencies.len() as f64 / started.elapsed().as_secs_f64();
        let percentile = |rank: usize| latencies[latencies.len() * rank / 100];
        eprintln!(
            "{writers:4} writers: {rate:7.0} puts/s, median {:?}, 99 % {:?}, {} MB resident",
            percentile(50),
            percentile(99),
            resident_bytes() >> 20
        );
    }

    store.close().await;
    drop(store);
    let started = Instant::now();
    let store = RaftStore::open(dir.path(), single_server()).await.unwrap();
    eprintln!("opened again in {:?}, {} MB resident", started.elapsed(), resident_bytes() >> 20);
    store.close().await;
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/statm").unwrap();
    status.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * 4096
}
