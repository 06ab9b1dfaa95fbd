//! Open-loop traffic: requests start at a fixed rate, each on a new connection, whether or not earlier ones have finished.
//!
//! Each Service and Ingress gets 40 connections per second. They time out after 0.9 s, so a lost SYN is a failure, or after 5 s at a surviving
//! node's Ingress. An outage lasts from the fault until the request after the last failed one.

use std::{
    collections::HashSet,
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use http::Method;
use nemesis::machines::namespaces::Network;
use serde_json::json;
use tokio::{sync::watch, time::MissedTickBehavior};

use crate::{cluster, deadline::with_deadline, error::BenchError, load};

/// Exceeds the number of requests that start within any timeout.
const MAX_IN_FLIGHT: usize = 1024;
/// Traffic is healthy once all requests have succeeded for this long.
const HEALTHY_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct Timing {
    pub interval: Duration,
    pub timeout: Duration,
}

impl Timing {
    /// Times out before the first SYN retransmission, so that a lost SYN counts as a failure.
    pub const STRICT: Self = Self { interval: Duration::from_millis(25), timeout: Duration::from_millis(900) };
    /// Leaves a proxy the time to retry.
    pub const PROXIED: Self = Self { timeout: Duration::from_secs(5), ..Self::STRICT };
    /// A lower rate, because each request costs a TLS handshake.
    pub const API: Self = Self { interval: Duration::from_millis(100), ..Self::STRICT };
}

pub enum Target {
    /// An address and a Host header.
    Http(SocketAddr, &'static str),
    Api(Box<kube::Config>),
    /// A write that reaches the disks.
    Write(Box<kube::Config>),
}

impl Target {
    async fn get(&self) -> Option<String> {
        match self {
            Self::Http(address, host) => {
                let response = load::get_from_host(*address, host, "/").await.ok()?;
                (response.status == 200).then(|| String::from_utf8_lossy(&response.body).into_owned())
            }
            Self::Api(config) => {
                let client = cluster::client(kube::Config::clone(config)).ok()?;
                cluster::send(&client, Method::GET, "/api/v1/namespaces/default", None).await.ok()
            }
            Self::Write(config) => {
                let client = cluster::client(kube::Config::clone(config)).ok()?;
                let object = json!({"metadata": {"generateName": "write-"}});
                cluster::send(&client, Method::POST, &cluster::core_path("configmaps"), Some(&object)).await.ok()
            }
        }
    }
}

/// One finished request.
#[derive(Debug, Clone)]
pub struct Sample {
    pub sent: Instant,
    pub latency: Duration,
    /// `None` if the request failed.
    pub body: Option<String>,
}

/// Requests to one target. They stop when this is dropped.
pub struct Traffic {
    pub name: String,
    /// In the order of sending, without gaps.
    samples: watch::Receiver<Vec<Sample>>,
}

impl Traffic {
    /// Starts sending from a thread in `network`.
    pub fn start(name: String, network: &Network, target: Target, timing: Timing) -> Result<Self, BenchError> {
        let (sender, samples) = watch::channel(Vec::new());
        // The sending thread cannot borrow `network`, so it inherits the namespace from a scoped thread.
        let spawn = move || -> io::Result<()> {
            network.enter()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            thread::Builder::new().spawn(move || runtime.block_on(send(&target, timing, sender))).map(drop)
        };
        let spawned = thread::scope(|scope| scope.spawn(spawn).join()).expect("the thread does not panic");
        spawned.map_err(BenchError::file(network.path()))?;
        Ok(Self { name, samples })
    }

    /// Waits until the latest requests after `since` have all succeeded, with at least `backends` different responses.
    pub async fn until_healthy(&self, since: Instant, backends: usize) -> Result<(), BenchError> {
        let mut receiver = self.samples.clone();
        let healthy = async {
            let result = receiver.wait_for(|samples| is_healthy(samples, since, backends)).await;
            result.map(drop).map_err(|error| BenchError::Other(format!("failed to send requests: {error}")))
        };
        with_deadline(&format!("{} to respond without failures from {backends} or more backends", self.name), healthy)
            .await
    }

    /// Returns the requests that finished after `since`.
    pub fn samples(&self, since: Instant) -> Vec<Sample> {
        self.samples.borrow().iter().filter(|sample| sample.sent + sample.latency >= since).cloned().collect()
    }
}

async fn send(target: &Target, timing: Timing, samples: watch::Sender<Vec<Sample>>) {
    let mut ticks = tokio::time::interval(timing.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let requests = stream::poll_fn(|context| ticks.poll_tick(context).map(Some)).map(|_| async move {
        let sent = Instant::now();
        let body = tokio::time::timeout(timing.timeout, target.get()).await.ok().flatten();
        Sample { sent, latency: sent.elapsed(), body }
    });

    let mut finished = std::pin::pin!(requests.buffered(MAX_IN_FLIGHT).take_until(samples.closed()));
    while let Some(sample) = finished.next().await {
        samples.send_modify(|samples| samples.push(sample));
    }
}

fn is_healthy(samples: &[Sample], since: Instant, backends: usize) -> bool {
    let count = samples.iter().rev().take_while(|sample| sample.body.is_some() && sample.sent >= since).count();
    let successes = &samples[samples.len() - count..];
    let [first, .., last] = successes else { return false };
    last.sent - first.sent >= HEALTHY_PERIOD && distinct_responses(successes) >= backends
}

pub fn distinct_responses(samples: &[Sample]) -> usize {
    samples.iter().filter_map(|sample| sample.body.as_ref()).collect::<HashSet<_>>().len()
}

pub fn failures(samples: &[Sample]) -> usize {
    samples.iter().filter(|sample| sample.body.is_none()).count()
}

/// The time from `fault` to the start of the request that follows the last failure, or zero without failures.
pub fn outage(samples: &[Sample], fault: Instant) -> Duration {
    let Some(last) = samples.iter().rposition(|sample| sample.body.is_none()) else { return Duration::ZERO };
    samples.get(last + 1).unwrap_or(&samples[last]).sent.saturating_duration_since(fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One request per second. A letter is a response, and `-` a failure.
    fn samples(start: Instant, pattern: &str) -> Vec<Sample> {
        let sample = |(second, body): (u64, char)| Sample {
            sent: start + Duration::from_secs(second),
            latency: Duration::ZERO,
            body: (body != '-').then(|| body.to_string()),
        };
        (0..).zip(pattern.chars()).map(sample).collect()
    }

    #[test]
    fn outage_includes_successes_between_failures() {
        let start = Instant::now();
        assert_eq!(outage(&samples(start, "a-ab-ab"), start), Duration::from_secs(5));
        assert_eq!(outage(&samples(start, "abc"), start), Duration::ZERO);
    }

    #[test]
    fn health_counts_only_recent_responses_after_the_last_failure() {
        let start = Instant::now();
        assert!(is_healthy(&samples(start, "-abc"), start, 3));
        assert!(!is_healthy(&samples(start, "c-ab"), start, 3));
        assert!(!is_healthy(&samples(start, "abc-"), start, 1));
        assert!(!is_healthy(&samples(start, "abc"), start + Duration::from_secs(2), 1));
    }
}
