//! A persistent connection that fails over between servers.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use component_base::{Backoff, SharedEntropy, tasks::supervised};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use hyper::{body::Incoming, client::conn::http2};
use kube::client::Body;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::{CancellationToken, DropGuard};
use tower::BoxError;

use super::{
    Address, Servers, Unreachable,
    deflate::Decoder,
    dial::{self, ServerConnection},
    health::{FailureDetector, Health},
};
use crate::metered;

/// The maximum streams per connection. The server allows 1,000; the rest is headroom for streams that are closing.
const STREAMS_MAX: usize = 900;
/// Spreads out the failover of a dead server's clients.
const JITTER: Duration = Duration::from_millis(150);
/// The backoff after every server has been tried.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const METERED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(15));
/// How long in-flight requests on a failed server may continue. A watch there would otherwise hang forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Chooses servers for all connections of a pool.
pub struct Dialer {
    servers: Arc<Servers>,
    tls: Arc<ClientConfig>,
    entropy: SharedEntropy,
    /// The server that was connected last, so that all connections use the same one.
    preferred: Mutex<Option<Address>>,
    health: Health,
    renewals: watch::Sender<u64>,
    pub(super) reconnections: watch::Sender<()>,
    pub(super) closed: CancellationToken,
}

impl Dialer {
    pub(super) fn new(
        servers: Arc<Servers>,
        tls: Arc<ClientConfig>,
        first: Option<Address>,
        entropy: SharedEntropy,
    ) -> Self {
        let preferred = Mutex::new(first);
        let health = Health::new();
        let renewals = watch::Sender::new(0);
        let reconnections = watch::Sender::new(());
        Self { servers, tls, entropy, preferred, health, renewals, reconnections, closed: CancellationToken::new() }
    }

    pub(super) fn preferred(&self) -> Option<Address> {
        self.preferred.lock().clone()
    }

    pub(super) fn renew(&self) {
        self.renewals.send_modify(|count| *count += 1);
    }

    /// Waits until a server, connected at `since`, has failed and another should be tried: immediately if one is
    /// healthy, otherwise after `delay`.
    async fn wait_for_failover(&self, address: &Address, since: Instant, delay: Duration) {
        let mut list = self.servers.watch();
        self.health.wait_for_failure(address, since).await;
        // The only server is never abandoned.
        let Ok(all) = list.wait_for(|all| all.iter().any(|other| other != address)).await.map(|all| all.clone()) else {
            return std::future::pending().await;
        };
        if !self.health.any_healthy(&all) {
            tokio::time::sleep(delay).await;
        }
    }

    /// Connects to any server, trying `lost` last, and retries indefinitely. Also returns whether there are several
    /// servers.
    async fn connect(&self, lost: Option<&Address>, state: &watch::Sender<State>) -> (ServerConnection, bool) {
        let mut list = self.servers.watch();
        let is_metered = metered::is_enabled();
        let mut backoff = if is_metered { METERED_BACKOFF } else { BACKOFF };
        let mut was_unreachable = false;
        if lost.is_some() && list.borrow().len() > 1 {
            tokio::time::sleep(self.jitter(JITTER)).await;
        }

        loop {
            let all = list.borrow_and_update().clone();
            let preferred = self.preferred();
            let mut reasons = Vec::new();
            let failed = |address: &Address| self.health.failed(address);
            for address in order(&all, preferred.as_ref(), lost, failed, || self.random()) {
                match dial::dial(&address, &self.tls, all.len() > 1 && !is_metered).await {
                    Ok(connected) => {
                        if was_unreachable {
                            tracing::warn!(%address, "reconnected to the cluster");
                        }
                        *self.preferred.lock() = Some(address);
                        return (connected, all.len() > 1);
                    }
                    Err(error) => reasons.push(error.to_string()),
                }
            }

            let reasons: Arc<str> = reasons.join("; ").into();
            if !was_unreachable {
                tracing::warn!(%reasons, "failed to reach any server; retrying");
            }

            was_unreachable = true;
            self.servers.unreachable.notify_one();
            state.send_if_modified(|state| {
                let stale = !matches!(state, State::Connected { requests, .. } if !requests.is_closed());
                if stale {
                    *state = State::Dialing(reasons);
                }
                stale
            });

            tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => {}
                Ok(()) = list.changed() => {}
            }
        }
    }

    fn random(&self) -> u32 {
        let mut bytes = [0; 4];
        self.entropy.fill(&mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn jitter(&self, max: Duration) -> Duration {
        max.mul_f64(f64::from(self.random()) / f64::from(u32::MAX))
    }
}

/// Orders the servers: the preferred one, the others randomly to spread the load, those that failed recently (oldest
/// failure first), and the lost one.
fn order(
    all: &[Address],
    preferred: Option<&Address>,
    lost: Option<&Address>,
    failed: impl Fn(&Address) -> Option<Instant>,
    mut random: impl FnMut() -> u32,
) -> Vec<Address> {
    let mut ranked: Vec<(u8, Option<Instant>, u32, &Address)> = all
        .iter()
        .map(|address| {
            let failed = failed(address);
            let rank = match failed {
                _ if Some(address) == lost => 3,
                Some(_) => 2,
                None => u8::from(Some(address) != preferred),
            };
            (rank, failed, random(), address)
        })
        .collect();
    ranked.sort();
    ranked.into_iter().map(|(_, _, _, address)| address.clone()).collect()
}

enum State {
    /// There is no connection; holds the last errors.
    Dialing(Arc<str>),
    /// Connected. `generation` counts the connections so far.
    Connected { generation: u64, address: Address, requests: http2::SendRequest<Body> },
}

/// A connection that reconnects by itself. It closes when its last user is dropped.
pub struct Connection {
    dialer: Arc<Dialer>,
    state: Arc<watch::Sender<State>>,
    detector: FailureDetector,
    in_flight: AtomicUsize,
    _stop_on_drop: DropGuard,
}

impl Connection {
    pub(super) fn open(dialer: Arc<Dialer>) -> Arc<Self> {
        let state = Arc::new(watch::Sender::new(State::Dialing("no response yet".into())));
        let stop = dialer.closed.child_token();
        tokio::spawn(supervised("server-connection", maintain(dialer.clone(), state.clone(), stop.clone())));
        Arc::new(Self {
            dialer,
            state,
            detector: FailureDetector::default(),
            in_flight: AtomicUsize::new(0),
            _stop_on_drop: stop.drop_guard(),
        })
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) < STREAMS_MAX
    }

    pub(super) fn is_half_empty(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) < STREAMS_MAX / 2
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) == 0
    }

    /// Sends a request once connected. If the connection breaks before the request was written, it is sent on the next
    /// one.
    pub(super) async fn send(
        self: &Arc<Self>,
        mut request: Request<Body>,
        deadline: Instant,
    ) -> Result<Response<ResponseBody>, BoxError> {
        let guard = InFlightGuard::new(self);
        let is_read = request.method().is_safe();
        let mut used = 0;
        loop {
            let (generation, address, mut requests) = self.wait_connected(used, deadline).await?;
            match requests.try_send_request(request).await {
                Ok(mut response) => {
                    if self.detector.is_failure(response.status(), is_read) {
                        self.dialer.health.report(&address);
                    } else if response.status().is_success() && self.dialer.health.end_outage() {
                        tracing::warn!(%address, "the cluster is serving requests again");
                    }
                    let decoder = Decoder::for_response(response.headers_mut());
                    return Ok(response.map(|body| ResponseBody { body, decoder, _guard: guard }));
                }
                Err(mut failed) => match failed.take_message() {
                    Some(unsent) => {
                        used = generation;
                        request = unsent;
                    }
                    None => return Err(failed.into_error().into()),
                },
            }
        }
    }

    /// Waits for a connection whose generation is greater than `after`.
    async fn wait_connected(
        &self,
        after: u64,
        deadline: Instant,
    ) -> Result<(u64, Address, http2::SendRequest<Body>), Unreachable> {
        let mut state = self.state.subscribe();
        let is_newer = |state: &State| matches!(state, State::Connected { generation, .. } if *generation > after);
        // An error can only be the timeout, because `self` owns the sender.
        let _ = tokio::time::timeout_at(deadline, state.wait_for(is_newer)).await;
        match &*self.state.borrow() {
            State::Connected { generation, address, requests } if *generation > after => {
                Ok((*generation, address.clone(), requests.clone()))
            }
            State::Connected { .. } => Err(Unreachable { reasons: "the connection broke".to_owned() }),
            State::Dialing(reasons) => Err(Unreachable { reasons: reasons.to_string() }),
        }
    }
}

/// Maintains the connection and publishes it in `state`.
async fn maintain(dialer: Arc<Dialer>, state: Arc<watch::Sender<State>>, stop: CancellationToken) {
    let mut renewals = dialer.renewals.subscribe();
    let mut list = dialer.servers.watch();
    let mut lost = None;
    let mut retired: Option<CancellationToken> = None;
    let mut backoff = BACKOFF;
    let mut failover_delay = backoff.next_delay();

    for generation in 1.. {
        let (mut connected, can_fail_over) = tokio::select! {
            connected = dialer.connect(lost.as_ref(), &state) => connected,
            () = stop.cancelled() => return retired.iter().for_each(CancellationToken::cancel),
        };
        tracing::debug!(address = %connected.address, "connected");
        let since = Instant::now();
        let address = connected.address.clone();
        state.send_replace(State::Connected { generation, address, requests: connected.requests.clone() });
        dialer.reconnections.send_replace(());
        retired.take().iter().for_each(CancellationToken::cancel);
        lost = None;

        tokio::select! {
            // The connection broke, so its server is tried last.
            ended = &mut connected.ended => {
                let reason = match ended {
                    Ok(Some(error)) => error.to_string(),
                    _ => "the server closed the connection".to_owned(),
                };
                tracing::info!(address = %connected.address, reason, "the connection to a server ended");
                state.send_replace(State::Dialing(reason.into()));
                lost = Some(connected.address);
            }
            // The server is connected but fails requests, for example because it has lost its quorum.
            () = dialer.wait_for_failover(&connected.address, since, failover_delay) => {
                if dialer.health.start_outage() {
                    tracing::warn!(address = %connected.address, "the server is unavailable; failing over");
                }

                // Limits the rate of failovers when all servers fail.
                if since.elapsed() > DRAIN_TIMEOUT {
                    backoff.reset();
                }
                failover_delay = backoff.next_delay();

                // New requests wait for the next connection.
                state.send_replace(State::Dialing(format!("{} is unavailable", connected.address).into()));
                lost = Some(connected.address);
                let abort = connected.abort;
                tokio::spawn(async move {
                    tokio::time::sleep(DRAIN_TIMEOUT).await;
                    abort.cancel();
                });
            }
            // A renewed certificate needs a new handshake. In-flight requests finish on the old connection.
            Ok(()) = renewals.changed() => {}
            // A connection made with the single-server timeouts would be slow to detect that it is half open.
            Ok(_) = list.wait_for(|all| !can_fail_over && all.len() > 1) => retired = Some(connected.abort),
            () = stop.cancelled() => return connected.abort.cancel(),
        }
    }
}

/// Counts a request as in flight until its response body is dropped.
struct InFlightGuard(Arc<Connection>);

impl InFlightGuard {
    fn new(connection: &Arc<Connection>) -> Self {
        connection.in_flight.fetch_add(1, Ordering::Relaxed);
        Self(connection.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that keeps its connection open.
pub struct ResponseBody {
    body: Incoming,
    /// Set for a compressed watch.
    decoder: Option<Decoder>,
    _guard: InFlightGuard,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let Some((decoder, data)) = self.decoder.as_mut().zip(data) else { return Poll::Ready(frame) };

        match decoder.decode(data) {
            Ok(decoded) => Poll::Ready(Some(Ok(Frame::data(decoded)))),
            Err(error) => {
                // The client resumes the watch after its last complete event.
                tracing::warn!(%error, "failed to decompress a watch");
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preferred_server_is_tried_first_and_lost_server_last() {
        let all: Vec<Address> = (1..=4).map(|port| Address { host: "a".into(), port }).collect();
        let ports = |preferred: Option<usize>, lost: Option<usize>| -> Vec<u16> {
            let mut number = 9;
            let random = || {
                number -= 1;
                number
            };
            let at = |index: Option<usize>| index.map(|index| &all[index]);
            let failed = |_: &Address| None;
            order(&all, at(preferred), at(lost), failed, random).iter().map(|address| address.port).collect()
        };
        assert_eq!(ports(None, None), [4, 3, 2, 1], "random order");
        assert_eq!(ports(Some(0), Some(3)), [1, 3, 2, 4]);
        assert_eq!(ports(Some(3), Some(3)), [3, 2, 1, 4], "the preferred server may be the lost one");

        let early = Instant::now();
        let late = Instant::now() + JITTER;
        let failed = |address: &Address| match address.port {
            1 => Some(late),
            2 => Some(early),
            _ => None,
        };
        let ordered = order(&all, Some(&all[0]), Some(&all[2]), failed, || 0);
        let ports: Vec<u16> = ordered.iter().map(|address| address.port).collect();
        assert_eq!(ports, [4, 2, 1, 3], "failed servers come late, even the preferred one");
    }
}
