//! An etcd lease client. It checks that no lease expires before its TTL, even when the servers' clocks jump.

use std::{sync::Arc, time::Duration};

use etcd::pb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, lease_client::LeaseClient};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::Round;
use crate::dial::dial;

/// Lease TTLs in seconds: longer than an election, but short enough for many to expire during a round.
const TTL_SECONDS: std::ops::Range<u64> = 3..9;
/// Timeout for each lease request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks, in milliseconds.
const CHECK_INTERVAL_MS: std::ops::Range<u64> = 100..900;

/// A granted lease.
struct Lease {
    id: i64,
    ttl: Duration,
    /// The earliest valid expiry on the local monotonic clock. It counts from before the grant or keep-alive was sent,
    /// so network latency cannot cause a false positive.
    earliest_expiry: Instant,
}

/// Holds one lease after another until the round stops. Each check goes to a random server, and is a keep-alive if
/// `keeps_alive` is set and a TTL query otherwise.
///
/// # Errors
/// Fails if a lease expires early.
pub async fn hold(round: Arc<Round>, keeps_alive: bool, seed: u64) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let servers: Vec<_> = (0..round.servers).map(|server| client(&round, server)).collect();
    let mut current: Option<Lease> = None;
    let mut stop = round.stop.clone();
    while !*stop.borrow() {
        let server = random.random_range(0..servers.len());
        let client = servers[server].clone();
        let sent = Instant::now();
        if let Some(lease) = &mut current {
            match timeout(REQUEST_TIMEOUT, is_alive(client, lease.id, keeps_alive)).await.ok().flatten() {
                Some(true) => {
                    round.recorder.lease();
                    if keeps_alive {
                        lease.earliest_expiry = sent + lease.ttl;
                    }
                }
                Some(false) => {
                    let early = lease.earliest_expiry.saturating_duration_since(Instant::now());
                    if !early.is_zero() {
                        let Lease { id, ttl, .. } = lease;
                        let kind = if keeps_alive { "kept alive" } else { "granted" };
                        return Err(format!(
                            "lease {id:x}, {kind} for {ttl:?}, expired at least {early:?} early according to s{} (at {} µs)",
                            server + 1,
                            round.recorder.now()
                        ));
                    }
                    current = None;
                }
                None => {}
            }
        } else {
            let ttl = random.random_range(TTL_SECONDS);
            let granted = timeout(REQUEST_TIMEOUT, grant(client, ttl)).await.ok().flatten();
            let ttl = Duration::from_secs(ttl);
            current = granted.map(|id| Lease { id, ttl, earliest_expiry: sent + ttl });
        }

        let interval = Duration::from_millis(random.random_range(CHECK_INTERVAL_MS));
        // Wait until the next check, or until `stop`.
        let _ = timeout(interval, stop.wait_for(|stop| *stop)).await;
    }

    Ok(())
}

/// A client for one server that connects lazily and reconnects as needed.
fn client(round: &Round, server: usize) -> LeaseClient<Channel> {
    let address = round.cluster.etcd_address(server);
    let tls = round.cluster.etcd_client();
    let connect = service_fn(move |_: http::Uri| dial(address, tls.clone()));
    LeaseClient::new(Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect))
}

/// Grants a lease and returns its ID, or `None` if the request fails.
async fn grant(mut client: LeaseClient<Channel>, seconds: u64) -> Option<i64> {
    let ttl = i64::try_from(seconds).ok()?;
    Some(client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await.ok()?.into_inner().id)
}

/// Whether the lease exists, renewing it if `keep_alive` is set. Returns `None` if the request fails.
async fn is_alive(mut client: LeaseClient<Channel>, id: i64, keep_alive: bool) -> Option<bool> {
    if keep_alive {
        let requests = futures::stream::iter([LeaseKeepAliveRequest { id }]);
        let mut responses = client.lease_keep_alive(requests).await.ok()?.into_inner();
        Some(responses.message().await.ok()??.ttl > 0)
    } else {
        let response = client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await.ok()?;
        Some(response.into_inner().ttl >= 0)
    }
}
