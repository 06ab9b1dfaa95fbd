//! HTTP load from wrk, and comparisons in alternating rounds.

use std::{path::PathBuf, time::Duration};

use nemesis::machines::namespaces::Network;
use tokio::process::Command;

use crate::{
    command,
    error::BenchError,
    processes::Processes,
    report::{Report, median},
};

const CONNECTIONS: u32 = 32;
pub const ROUNDS: usize = 3;
const WARM_UP_SECONDS: u64 = 1;

/// A server, and the requests that wrk sends to it on keep-alive connections.
pub struct Target<'a> {
    pub url: String,
    pub connections: u32,
    /// A Lua script that builds the requests. Its argument is the round's number.
    pub script: Option<PathBuf>,
    /// The network namespace of the client, if it is not that of the benchmark.
    pub client_network: Option<&'a Network>,
    /// The processes whose CPU time the requests are charged with.
    pub processes: &'a Processes,
}

/// The medians of a target's rounds.
#[derive(Debug, Clone, Copy)]
pub struct Throughput {
    pub per_second: f64,
    pub p50: Duration,
    pub p99: Duration,
    /// In seconds.
    pub cpu_per_request: f64,
}

impl Throughput {
    pub fn record(&self, report: &mut Report, what: &str) {
        report.record(what, "1/s", self.per_second);
        report.record(format!("{what}: median latency"), "ms", self.p50.as_secs_f64() * 1e3);
        report.record(format!("{what}: p99 latency"), "ms", self.p99.as_secs_f64() * 1e3);
        report.record(format!("{what}: CPU per request"), "µs", self.cpu_per_request * 1e6);
    }
}

/// Warms up the targets, and then loads them in turn, so that a change in the host's speed affects all.
pub async fn compare(targets: &[Target<'_>], rounds: usize, seconds: u64) -> Result<Vec<Throughput>, BenchError> {
    for target in targets {
        target.load(0, WARM_UP_SECONDS).await?;
    }

    let mut results = vec![Vec::new(); targets.len()];
    for round in 1..=rounds {
        for (target, results) in targets.iter().zip(&mut results) {
            results.push(target.load(round, seconds).await?);
        }
    }

    let medians = |rounds: &Vec<Throughput>| Throughput {
        per_second: median(rounds.iter().map(|round| round.per_second)),
        p50: Duration::from_secs_f64(median(rounds.iter().map(|round| round.p50.as_secs_f64()))),
        p99: Duration::from_secs_f64(median(rounds.iter().map(|round| round.p99.as_secs_f64()))),
        cpu_per_request: median(rounds.iter().map(|round| round.cpu_per_request)),
    };
    Ok(results.iter().map(medians).collect())
}

impl<'a> Target<'a> {
    pub fn new(url: String, processes: &'a Processes) -> Self {
        Self { url, connections: CONNECTIONS, script: None, client_network: None, processes }
    }

    /// Runs one round, and waits for the background work that it caused. Any failed request is an error.
    async fn load(&self, round: usize, seconds: u64) -> Result<Throughput, BenchError> {
        let mut wrk = self.client_network.map_or_else(|| Command::new("wrk"), |network| network.command("wrk").into());
        wrk.args(["--latency", "--threads", "1", "--connections", &self.connections.to_string(), "--timeout", "10s"]);
        if let Some(script) = &self.script {
            wrk.arg("--script").arg(script);
        }
        wrk.args(["--duration", &format!("{seconds}s"), &self.url, "--", &round.to_string()]);

        let before = self.processes.cpu();
        let output = command::output(&mut wrk).await?;
        let throughput = parse(&output, self.processes.cpu() - before);
        self.processes.until_idle().await;
        throughput.ok_or_else(|| BenchError::Other(format!("failed to load {} with wrk:\n{output}", self.url)))
    }
}

/// Reads wrk's summary. Returns `None` if a request failed or none completed.
fn parse(output: &str, cpu: f64) -> Option<Throughput> {
    if output.contains("Socket errors") || output.contains("Non-2xx") {
        return None;
    }

    let after = |label: &str| output.lines().find_map(|line| Some(line.trim().strip_prefix(label)?.trim()));
    let requests: f64 = output.lines().find_map(|line| line.split_once(" requests in ")?.0.trim().parse().ok())?;
    let throughput = Throughput {
        per_second: after("Requests/sec:")?.parse().ok()?,
        p50: parse_latency(after("50%")?)?,
        p99: parse_latency(after("99%")?)?,
        cpu_per_request: cpu / requests,
    };
    (requests > 0.0).then_some(throughput)
}

fn parse_latency(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let (_, scale) = [("us", 1e-6), ("ms", 1e-3), ("s", 1.0)].into_iter().find(|(name, _)| *name == unit)?;
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? * scale).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUMMARY: &str = "  Latency Distribution\n     50%  900.00us\n     99%    2.50ms\n  3000 requests in 3.00s, 1.00MB read\nRequests/sec:   1000.00\n";

    #[test]
    fn summary_yields_rate_latency_and_cpu() {
        let throughput = parse(SUMMARY, 1.5).expect("the summary is valid");
        assert_eq!(
            (throughput.per_second, throughput.p50.as_micros(), throughput.p99.as_micros(), throughput.cpu_per_request),
            (1000.0, 900, 2500, 0.0005)
        );
    }

    #[test]
    fn failed_requests_invalidate_the_round() {
        for failure in ["  Non-2xx or 3xx responses: 1\n", "  Socket errors: connect 0, read 1, write 0, timeout 0\n"] {
            assert!(parse(&format!("{SUMMARY}{failure}"), 1.0).is_none());
        }
        assert!(parse(&SUMMARY.replace("3000 requests", "0 requests"), 1.0).is_none());
    }
}
