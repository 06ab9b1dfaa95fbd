//! Detects that the node is cut off from the servers, so that its guests' calls fail instead of waiting.
//!
//! A request of the agent that fails or is slow starts a probe, and only the probe decides. A request can also be slow
//! on a healthy node, as when a guest waits for a SQLite lock, but probes stay [`PROBE_INTERVAL`] apart. A refused
//! connection, a black hole and a server without a quorum all leave the probe without a successful response.

use std::{pin::pin, sync::Arc, time::Duration};

use guest_data_relay::CutOff;
use http::{Request, Response};
use kube::{Client, client::Body};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

/// A request without a response after this long starts a probe.
const SLOW_REQUEST: Duration = Duration::from_secs(1);
/// The node is cut off once the probe has failed for this long. It covers a failover and a restart of the server.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The minimum time between two requests of the probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The additional time between them on a node that is cut off, once no call has been rejected for as long.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Whether the node can reach a server that has a quorum.
#[derive(Default)]
pub(crate) struct Connectivity {
    probe_due: Notify,
    /// Restores the fast rate of the probe on a node that is cut off.
    probe_is_urgent: Notify,
    is_cut_off: watch::Sender<bool>,
}

impl Connectivity {
    /// Returns a client that sends its requests through `client`, and starts a probe when one fails or is slow.
    pub fn observe(self: &Arc<Self>, client: Client) -> Client {
        let connectivity = self.clone();
        let send = move |request| connectivity.clone().send(client.clone(), request);
        Client::new(tower::service_fn(send), "default")
    }

    /// Rejects a guest's call if the node is cut off.
    pub fn admit(&self) -> Result<(), CutOff> {
        if self.is_cut_off() {
            self.probe_is_urgent.notify_one();
            return Err(CutOff);
        }
        Ok(())
    }

    fn is_cut_off(&self) -> bool {
        *self.is_cut_off.borrow()
    }

    pub async fn wait_until_cut_off(&self) {
        // The sender is borrowed, so the channel cannot close.
        let _ = self.is_cut_off.subscribe().wait_for(|is_cut_off| *is_cut_off).await;
    }

    /// Probes on demand by reading the Node, which needs a quorum. `client` must bypass the offline cache.
    pub async fn run(self: Arc<Self>, client: Client, node: String) {
        let path = format!("/api/v1/nodes/{node}");
        let request = || Request::get(&path).body(Body::empty()).expect("a node name is valid in a path");
        loop {
            self.probe_due.notified().await;
            let mut probe = pin!(async {
                let mut urgent_until = Instant::now();
                while !is_served(&client.send(request()).await) {
                    sleep(PROBE_INTERVAL).await;
                    if self.is_cut_off() {
                        let delay = if Instant::now() < urgent_until { Duration::ZERO } else { IDLE_INTERVAL };
                        if timeout(delay, self.probe_is_urgent.notified()).await.is_ok() {
                            urgent_until = Instant::now() + IDLE_INTERVAL;
                        }
                    }
                }
            });
            if timeout(GRACE_PERIOD, &mut probe).await.is_err() {
                self.is_cut_off.send_replace(true);
                probe.await;
                self.is_cut_off.send_replace(false);
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Sends one request like a client from [`Self::observe`], without the round trip through the task of its buffer.
    pub async fn send(self: Arc<Self>, client: Client, request: Request<Body>) -> kube::Result<Response<Body>> {
        let mut sending = pin!(client.send(request));
        if let Ok(result) = timeout(SLOW_REQUEST, &mut sending).await {
            if !is_served(&result) {
                self.probe_due.notify_one();
            } else if self.is_cut_off() {
                // A server is probably back.
                self.probe_is_urgent.notify_one();
            }
            return result;
        }

        self.probe_due.notify_one();
        sending.await
    }
}

fn is_served(result: &kube::Result<Response<Body>>) -> bool {
    result.as_ref().is_ok_and(|response| !response.status().is_server_error())
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Server {
        Up,
        Refusing,
        BlackHole,
        NoQuorum,
    }

    const OUTAGES: [Server; 3] = [Server::Refusing, Server::BlackHole, Server::NoQuorum];

    struct Fixture {
        connectivity: Arc<Connectivity>,
        server: watch::Sender<Server>,
        requests: Arc<AtomicUsize>,
    }

    impl Fixture {
        /// Sends one request to a server that is in the state `initial`.
        fn start(initial: Server) -> Self {
            let (server, state) = watch::channel(initial);
            let requests = Arc::new(AtomicUsize::new(0));
            let count = requests.clone();
            let respond = move |_: Request<Body>| {
                count.fetch_add(1, Ordering::Relaxed);
                let mut state = state.clone();
                async move {
                    let server = *state.wait_for(|server| *server != Server::BlackHole).await.unwrap();
                    let status: u16 = match server {
                        Server::Refusing => return Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                        Server::NoQuorum => 503,
                        _ => 200,
                    };
                    Ok(Response::builder().status(status).body(Body::empty()).unwrap())
                }
            };
            let client = Client::new(tower::service_fn(respond), "default");

            let connectivity = Arc::new(Connectivity::default());
            let observed = connectivity.observe(client.clone());
            tokio::spawn(connectivity.clone().run(client, "edge".to_owned()));
            tokio::spawn(async move { observed.send(Request::new(Body::empty())).await.is_ok() });
            Self { connectivity, server, requests }
        }

        async fn is_cut_off_within(&self, limit: Duration) -> bool {
            timeout(limit, self.connectivity.wait_until_cut_off()).await.is_ok()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_cut_off_from_the_grace_period_until_a_server_is_back() {
        for outage in OUTAGES {
            let fixture = Fixture::start(outage);
            assert!(fixture.is_cut_off_within(GRACE_PERIOD + 2 * SLOW_REQUEST).await, "{outage:?}");
            assert!(fixture.requests.load(Ordering::Relaxed) < 25, "{outage:?}");
            assert!(fixture.connectivity.admit().is_err(), "{outage:?}");

            fixture.server.send_replace(Server::Up);
            sleep(2 * PROBE_INTERVAL).await;
            assert!(!fixture.connectivity.is_cut_off(), "{outage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn probe_is_slow_until_a_call_is_rejected() {
        let fixture = Fixture::start(Server::Refusing);
        sleep(GRACE_PERIOD + 10 * IDLE_INTERVAL).await;
        assert!(fixture.requests.load(Ordering::Relaxed) < 35);

        assert!(fixture.connectivity.admit().is_err());
        sleep(IDLE_INTERVAL / 2).await;
        fixture.server.send_replace(Server::Up);
        sleep(2 * PROBE_INTERVAL).await;
        assert!(fixture.connectivity.admit().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn short_outage_does_not_cut_the_node_off() {
        for outage in OUTAGES {
            let fixture = Fixture::start(outage);
            assert!(!fixture.is_cut_off_within(GRACE_PERIOD - 2 * PROBE_INTERVAL).await, "{outage:?}");
            fixture.server.send_replace(Server::Up);
            assert!(!fixture.is_cut_off_within(10 * GRACE_PERIOD).await, "{outage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn healthy_server_is_not_probed() {
        let fixture = Fixture::start(Server::Up);
        sleep(10 * GRACE_PERIOD).await;
        assert_eq!(fixture.requests.load(Ordering::Relaxed), 1);
    }
}
