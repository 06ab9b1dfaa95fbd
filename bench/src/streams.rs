//! `bench streams`: a replica's ordinary requests without and with many idle event streams, and the memory of a stream.
//!
//! The replica has default settings, and each stream gets an event every 5 s. Latency is that of sequential requests on new
//! connections. A stream that is rejected or closed fails the benchmark.

use std::{io, net::SocketAddr, time::Instant};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    control_plane::RaisedFileLimit,
    deadline::with_deadline,
    error::BenchError,
    load,
    report::{Better, Report, median, progress},
    wrk::{self, Target},
};

const IMAGE: &str = "coracle.local/probe-streams:v1";
const LATENCY_SAMPLES: usize = 2000;

/// The speed of ordinary requests.
struct Speed {
    median_seconds: f64,
    per_second: f64,
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let _limit = RaisedFileLimit::new();
    cluster.import(&arguments.guest_named("probe-streams"), IMAGE).await?;
    let address = cluster.deploy_with_cluster_ip(&Workload::new("streams", IMAGE, arguments.port)).await?;
    load::until_ok(address, "/").await?;

    let without = sample(arguments, cluster, address, "requests without streams", report).await?;
    let before = cluster.processes.settled_usage(arguments).await;

    let mut streams = Vec::new();
    for number in 1..=arguments.streams {
        let failed = |error| BenchError::Other(format!("failed to open stream {number}: {error}"));
        streams.push(with_deadline("a stream", async { subscribe(address).await.map_err(failed) }).await?);
    }
    let after = cluster.processes.settled_usage(arguments).await;

    let title = format!("requests beside {} idle streams", streams.len());
    let beside = sample(arguments, cluster, address, &title, report).await?;
    if !streams.iter().all(is_open) {
        return Err(BenchError::Other("a stream was closed during the measurement".to_owned()));
    }

    report.record_ratio(
        format!("{title}, latency / without"),
        Better::Lower,
        beside.median_seconds / without.median_seconds,
    );
    report.record_ratio(format!("{title}, rate / without"), Better::Higher, beside.per_second / without.per_second);
    report.record("memory per idle stream", "kB", (after.memory - before.memory) / streams.len() as f64 / 1e3);
    Ok(())
}

async fn sample(
    arguments: &Arguments,
    cluster: &Cluster,
    address: SocketAddr,
    title: &str,
    report: &mut Report,
) -> Result<Speed, BenchError> {
    progress(&format!("streams: {title}"));
    let target = Target::new(format!("http://{address}/"), &cluster.processes);
    let throughput = wrk::compare(&[target], wrk::ROUNDS, arguments.load_seconds).await?[0];
    throughput.record(report, title);

    let mut times = Vec::new();
    for _ in 0..LATENCY_SAMPLES {
        let sent = Instant::now();
        with_deadline("a response", load::expect_ok(address, "/", "")).await?;
        times.push(sent.elapsed());
    }
    report.record_latencies(format!("{title}, one at a time"), &times);

    let median_seconds = median(times.iter().map(|time| time.as_secs_f64()));
    Ok(Speed { median_seconds, per_second: throughput.per_second })
}

/// Requests an event stream, and waits for its status line.
async fn subscribe(address: SocketAddr) -> io::Result<TcpStream> {
    const OK: &[u8; 12] = b"HTTP/1.1 200";
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /events HTTP/1.1\r\nhost: streams\r\n\r\n").await?;

    let mut status = [0; OK.len()];
    stream.read_exact(&mut status).await?;
    if status == *OK { Ok(stream) } else { Err(io::Error::other(String::from_utf8_lossy(&status).into_owned())) }
}

/// Discards the events that have arrived. A stream that ends leaves its connection open, after an empty chunk.
fn is_open(stream: &TcpStream) -> bool {
    let mut received = Vec::new();
    loop {
        received.reserve(4096);
        match stream.try_read_buf(&mut received) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == io::ErrorKind::WouldBlock && !received.ends_with(b"\n0\r\n\r\n"),
        }
    }
}
