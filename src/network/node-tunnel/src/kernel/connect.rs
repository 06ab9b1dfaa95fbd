//! Dialing peers: directly or through a relay, with retries.

use std::{sync::Arc, time::Duration};

use cluster_network::{Problem, ProblemKind, relays};
use component_base::Backoff;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use node_peers::NodeInfo;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    PacketTunnel,
    connection::{IDLE_TIMEOUT, WhenIdle},
    peer::{Path, Peer},
};
use crate::{
    dial::{DialError, Stream},
    server::{PACKETS_PATH, RELAYED_QUERY},
};

/// The timeout of a direct connection, from the SYN to the upgrade.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A relayed connection takes three handshakes in sequence.
const RELAYED_DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The next path is tried after this delay. A NAT usually drops a SYN silently, so waiting for a failure would take too long.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// A peer is reported after failing for this long, which is longer than an agent takes to restart.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// The jitter keeps the nodes from reconnecting to a restarted relay all at once.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// A connection to a relay that has lasted this long resets the backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(10);

/// A failure to reach a peer on one path.
#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error("direct: {0}")]
    Direct(#[source] DialError),
    #[error("through {relay}: {source}")]
    Relayed { relay: String, source: DialError },
}

impl PacketTunnel {
    /// Dials a peer that has pending packets, until either node has connected or the packets stop.
    pub(super) async fn connect_on_demand(self: Arc<Self>, peer: Arc<Peer>) {
        let key = format!("node-tunnel/peer/{}", peer.name);
        let dialed = tokio::select! {
            dialed = self.dial_with_retries(&peer, &key) => dialed,
            () = peer.connected() => None,
            () = peer.deleted.cancelled() => None,
        };
        self.context.problems.clear(&key);

        let connection = dialed.map(|(stream, path)| self.add_connection(peer.clone(), stream, path, WhenIdle::Close));
        peer.finish_dialing();
        if let Some(connection) = connection {
            connection.await;
        }
    }

    async fn dial_with_retries(&self, peer: &Peer, problem_key: &str) -> Option<(Stream, Path)> {
        let started = Instant::now();
        let mut last_packet = Instant::now();
        let mut backoff = BACKOFF;
        let mut is_reported = false;

        while last_packet.elapsed() < IDLE_TIMEOUT {
            let errors = match self.dial_any_path(&peer.name).await {
                Ok(dialed) => return Some(dialed),
                Err(errors) => errors.iter().map(PathError::to_string).collect::<Vec<_>>().join("; "),
            };
            tracing::debug!(node = peer.name, errors, "failed to open a tunnel connection");

            // Reported once, because a message that changes with each attempt would cause an Event and a Node update.
            if !is_reported && started.elapsed() >= REPORT_DELAY {
                self.context.problems.set(problem_key, unreachable(&peer.name, &errors));
                is_reported = true;
            }
            if peer.discard_pending() {
                last_packet = Instant::now();
            }
            backoff.wait().await;
        }
        None
    }

    async fn dial_any_path(&self, name: &str) -> Result<(Stream, Path), Vec<PathError>> {
        let nodes = self.context.nodes();
        let node = nodes.get(name).ok_or_else(Vec::new)?;

        let direct = self.dial_direct(node).map(|dialed| match dialed {
            Ok(stream) => Ok((stream, Path::Direct)),
            Err(error) => Err(PathError::Direct(error)),
        });
        let relays = nodes.relays().iter().filter(|relay| relay.name != name && relay.name != self.context.node_name);
        let relayed = relays.map(|relay| {
            self.dial_relayed(relay, node).map(|dialed| match dialed {
                Ok(stream) => Ok((stream, Path::Relayed)),
                Err(source) => Err(PathError::Relayed { relay: relay.name.clone(), source }),
            })
        });

        let attempts = std::iter::once(direct.boxed()).chain(relayed.map(FutureExt::boxed)).collect();
        first_success(attempts).await
    }

    async fn dial_direct(&self, node: &NodeInfo) -> Result<Stream, DialError> {
        timeout(DIAL_TIMEOUT, self.context.dialer.upgrade(node, PACKETS_PATH)).await?
    }

    /// The TLS session is with `node` itself, inside the one with `relay`.
    async fn dial_relayed(&self, relay: &NodeInfo, node: &NodeInfo) -> Result<Stream, DialError> {
        let dialer = &self.context.dialer;
        let dial = async {
            let transport = dialer.upgrade(relay, &format!("{}{}", relays::PATH_PREFIX, node.name)).await?;
            dialer.upgrade_over(transport, node, &format!("{PACKETS_PATH}?{RELAYED_QUERY}")).await
        };
        timeout(RELAYED_DIAL_TIMEOUT, dial).await?
    }

    /// Makes one attempt to replace a relayed connection, which then becomes idle.
    pub(super) async fn try_direct_connection(self: Arc<Self>, peer: Arc<Peer>) {
        let Some(node) = self.context.nodes().get(&peer.name).cloned() else { return };
        if let Ok(stream) = self.dial_direct(&node).await {
            self.add_connection(peer, stream, Path::Direct, WhenIdle::Close).await;
        }
    }

    /// Keeps a direct connection to a relay until it is `demoted`. Failures are not reported, because in a small cluster nodes behind
    /// NAT are among the relays.
    pub(super) async fn stay_connected(self: Arc<Self>, peer: Arc<Peer>, demoted: CancellationToken) {
        let mut backoff = BACKOFF;
        while !demoted.is_cancelled() {
            let Some(node) = self.context.nodes().get(&peer.name).cloned() else { return };
            match self.dial_direct(&node).await {
                Ok(stream) => {
                    let started = Instant::now();
                    let when_idle = WhenIdle::CloseAfter(demoted.clone());
                    self.clone().add_connection(peer.clone(), stream, Path::Direct, when_idle).await;
                    if started.elapsed() > STABLE_CONNECTION_AGE {
                        backoff.reset();
                    }
                }
                Err(error) => tracing::debug!(node = peer.name, %error, "failed to connect to a relay"),
            }
            backoff.wait().await;
        }
    }
}

/// Starts the attempts in order, each after a failure or after [`FALLBACK_DELAY`]. Returns the first success, or all errors.
async fn first_success<T, E>(attempts: Vec<BoxFuture<'_, Result<T, E>>>) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(waiting.next());
        tokio::select! {
            result = running.next() => match result {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = sleep(FALLBACK_DELAY), if waiting.len() > 0 => {}
        }
    }
}

fn unreachable(node: &str, errors: &str) -> Problem {
    let message = format!(
        "failed to open the TLS tunnel to node {node} ({errors}): check that it is running, and if it is behind NAT, label a node \
         that all others can reach with {}",
        relays::LABEL
    );
    Problem { kind: ProblemKind::NetworkDegraded, reason: "TunnelPeerUnreachable", message, object: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs attempts that each finish after some milliseconds. Returns the result and the total milliseconds.
    async fn run(attempts: &[(u64, Result<&'static str, &str>)]) -> (Result<&'static str, Vec<String>>, u128) {
        let started = Instant::now();
        let attempts = attempts.iter().map(|(delay, result)| {
            async move {
                sleep(Duration::from_millis(*delay)).await;
                result.map_err(str::to_owned)
            }
            .boxed()
        });
        (first_success(attempts.collect()).await, started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn relay_is_used_only_if_the_direct_path_fails_or_stalls() {
        assert_eq!(run(&[(200, Ok("direct")), (1, Ok("relay"))]).await, (Ok("direct"), 200));
        assert_eq!(run(&[(5, Err("refused")), (10, Ok("relay"))]).await, (Ok("relay"), 15));
        assert_eq!(run(&[(5000, Err("timed out")), (10, Ok("relay"))]).await, (Ok("relay"), 310));
    }

    #[tokio::test(start_paused = true)]
    async fn errors_of_all_paths_are_returned() {
        let errors = vec!["refused".to_owned(), "timed out".to_owned()];

        assert_eq!(run(&[(5000, Err("timed out")), (10, Err("refused"))]).await, (Err(errors), 5000));
    }
}
