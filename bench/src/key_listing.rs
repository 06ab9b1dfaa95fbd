//! `bench key-listing`: a guest lists all keys of a key-value store, page by page, as the store grows.
//!
//! The server has no quotas or rate limits. The cost per key stays level if the listing takes linear time.

use hyper::body::Bytes;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    report::{Better, Report, progress},
    testbed::{Role, with_testbed},
};

const UNLIMITED: [&str; 5] = [
    "--keyvalue-max-keys=0",
    "--keyvalue-quota=0",
    "--keyvalue-total-quota=0",
    "--keyvalue-write-rate=0",
    "--keyvalue-read-rate=0",
];
const KEYS_PER_BATCH: usize = 1000;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| {
        testbed.run(Role::Up, &UNLIMITED, async |cluster| measure_sizes(arguments, cluster, report).await).await
    })
}

async fn measure_sizes(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest_named("probe-keyvalue"), &arguments.keyvalue_image).await?;
    let workload = Workload::new("lister", &arguments.keyvalue_image, arguments.port);
    let guest = cluster.serve(&workload.annotation("coracle.dev/request-timeout-seconds", "0")).await?;

    let mut stored = 0;
    let mut smallest = None;
    for &keys in &arguments.keys {
        progress(&format!("key-listing: {keys} keys"));
        for first in (stored..keys).step_by(KEYS_PER_BATCH) {
            load::expect_ok(guest, &format!("/set-range/{first}/{}", keys.min(first + KEYS_PER_BATCH)), "").await?;
        }
        stored = keys;
        cluster.processes.until_idle().await;

        let name = format!("listing {keys} keys");
        let (list, cost) = cluster.processes.cost_of(&name, load::repeat(guest, "/keys", &Bytes::new(), 1)).await?;
        let listed = String::from_utf8_lossy(&list).lines().count();
        if listed != keys {
            return Err(BenchError::Other(format!("the guest listed {listed} keys instead of {keys}")));
        }

        cost.record(report, &name);
        let per_key = cost.time / keys as f64;
        let (fewest, baseline) = *smallest.get_or_insert((keys, per_key));
        if keys != fewest {
            report.record_ratio(format!("{name}: time per key / at {fewest}"), Better::Lower, per_key / baseline);
        }
    }
    Ok(())
}
