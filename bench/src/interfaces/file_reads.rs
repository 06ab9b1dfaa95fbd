//! `bench file-reads`: the CPU time of one `std::fs::read` of a small cached file, compared with `wasmtime serve`.
//!
//! The file is on a `hostPath` volume. Each request reads it 100 times, and the CPU time of a request without reads is subtracted.

use std::fs;

use super::pair::{MOUNT_PATH, Pair};
use crate::{
    Arguments,
    cluster::Cluster,
    error::BenchError,
    report::{Better, Report},
    wrk::{self, Target},
};

const FILE_BYTES: usize = 1000;
const READS_PER_REQUEST: u32 = 100;
/// Few, because the reads of requests that are unfinished at the end of a round are not counted.
const CONNECTIONS: u32 = 4;

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let volume = arguments.temp_dir()?;
    let file = volume.path().join("file");
    fs::write(&file, [b'x'; FILE_BYTES]).map_err(BenchError::file(&file))?;
    let pair = Pair::start(arguments, cluster, volume.path()).await?;

    let mut targets = Vec::new();
    for (address, processes) in [(pair.pod, &cluster.processes), (pair.peer.address, &pair.peer.processes)] {
        for reads in [0, READS_PER_REQUEST] {
            let url = format!("http://{address}/cat-times/{reads}{MOUNT_PATH}/file");
            targets.push(Target { connections: CONNECTIONS, ..Target::new(url, processes) });
        }
    }
    let results = wrk::compare(&targets, arguments.load_rounds(), arguments.load_seconds).await?;

    let [coracle, peer] = [&results[..2], &results[2..]]
        .map(|results| (results[1].cpu_per_request - results[0].cpu_per_request) / f64::from(READS_PER_REQUEST));
    report.record("CPU per file read, Coracle", "µs", coracle * 1e6);
    report.record(format!("CPU per file read, {}", pair.peer.title), "µs", peer * 1e6);
    report.record_ratio("CPU per file read, Coracle / wasmtime", Better::Lower, coracle / peer);
    Ok(())
}
