//! `bench live`: idle WebSockets and the delivery of messages to all of them, beside Pushpin and a Node.js `ws` server.
//!
//! All sockets subscribe to one topic. A publisher sends 100-byte messages through the app, one request after the other. Pushpin
//! proxies for the same component on the same cluster, without its default limit on the rate. The `ws` server is its own app.
//!
//! - Memory is the growth of the anonymous memory of the cluster's or the peer's processes.
//! - The time of a message is from its request until the last socket has it, with no other message in flight.
//! - The rate is that of bursts, from the first request until the last delivery.
//!
//! The clients run on the same host. A socket that is closed fails the benchmark.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use axum::body::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::{net::TcpStream, sync::Notify, task::JoinSet};
use tokio_tungstenite::{WebSocketStream, client_async_with_config, tungstenite::protocol::WebSocketConfig};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    control_plane::RaisedFileLimit,
    deadline::with_deadline,
    error::BenchError,
    load,
    peers::{self, pushpin, ws_server},
    processes::Processes,
    report::{Better, Report, median, p99, progress},
    testbed::{address_for_pods, free_address},
};

const IMAGE: &str = "coracle.local/probe-live:v1";
const CONCURRENT_HANDSHAKES: usize = 32;
const LATENCY_SAMPLES: usize = 100;
/// Pushpin drops the messages that exceed its buffer of 8 KiB for a client.
const BURST_MESSAGES: usize = 50;
const BURST_ROUNDS: usize = 5;
/// Sampling ends early after this time, because a slow peer would take many minutes.
const SAMPLING_TIME: Duration = Duration::from_secs(30);
const MESSAGE_BYTES: usize = 100;

/// A server under test.
struct System {
    name: &'static str,
    /// Accepts the sockets.
    sockets: SocketAddr,
    /// Accepts `POST /publish`.
    publisher: SocketAddr,
    processes: Processes,
}

struct Figures {
    socket_bytes: f64,
    p99_seconds: f64,
    deliveries_per_second: f64,
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let _limit = RaisedFileLimit::new();
    let dir = arguments.temp_dir()?;
    cluster.import(&arguments.guest_named("probe-live"), IMAGE).await?;
    let deploy = async |name, proxy: String| {
        let workload = Workload::new(name, IMAGE, arguments.port).reuse(10_000);
        let workload = workload.container("env", json!([{"name": "GRIP_URL", "value": proxy}]));
        let address = cluster.deploy_with_cluster_ip(&workload).await?;
        load::until_ok(address, "/").await.map(|()| address)
    };

    let app = deploy("live", "http://live.coracle.internal".to_owned()).await?;
    let system = System { name: "Coracle", sockets: app, publisher: app, processes: cluster.processes.clone() };
    let own = sample(arguments, &system, report).await?;

    let control = address_for_pods(cluster).await?;
    let app = deploy("behind-pushpin", format!("http://{control}")).await?;
    let sockets = free_address()?;
    let daemon = pushpin::start(arguments, dir.path(), sockets, control, app).await?;
    let system = System { name: "Pushpin", sockets, publisher: app, processes: peers::processes([&daemon]) };
    let of_pushpin = sample(arguments, &system, report).await;
    daemon.stop().await?;
    compare(&own, system.name, &of_pushpin?, report);

    let sockets = free_address()?;
    let daemon = ws_server(arguments, dir.path(), sockets).await?;
    let system = System { name: "Node.js ws", sockets, publisher: sockets, processes: peers::processes([&daemon]) };
    compare(&own, system.name, &sample(arguments, &system, report).await?, report);
    Ok(())
}

fn compare(own: &Figures, name: &str, peer: &Figures, report: &mut Report) {
    report.record_ratio(format!("memory per socket / {name}"), Better::Lower, own.socket_bytes / peer.socket_bytes);
    report.record_ratio(format!("p99 time to all / {name}"), Better::Lower, own.p99_seconds / peer.p99_seconds);
    let rate = own.deliveries_per_second / peer.deliveries_per_second;
    report.record_ratio(format!("deliveries per second / {name}"), Better::Higher, rate);
}

async fn sample(arguments: &Arguments, system: &System, report: &mut Report) -> Result<Figures, BenchError> {
    let name = system.name;
    progress(&format!("live: {name}"));
    // One socket's round trip loads all code that the others need.
    Clients::open(system, 1).await?.deliver(system, 1).await?;
    let before = system.processes.settled_usage(arguments).await;

    let started = Instant::now();
    let mut clients = Clients::open(system, arguments.sockets).await?;
    let count = arguments.sockets as f64;
    report.record(format!("{name}: sockets opened"), "/s", count / started.elapsed().as_secs_f64());
    let after = system.processes.settled_usage(arguments).await;
    let socket_bytes = (after.anonymous_memory - before.anonymous_memory) / count;
    report.record(format!("{name}: memory per idle socket"), "kB", socket_bytes / 1e3);

    let times = clients.sample(system, 1, LATENCY_SAMPLES).await?;
    report.record_latencies(format!("{name}: one message to {count} sockets"), &times);

    let bursts = clients.sample(system, BURST_MESSAGES, BURST_ROUNDS).await?;
    let deliveries_per_second = count * BURST_MESSAGES as f64 / median(bursts.iter().map(Duration::as_secs_f64));
    report.record(format!("{name}: deliveries"), "/s", deliveries_per_second);
    Ok(Figures { socket_bytes, p99_seconds: p99(&times), deliveries_per_second })
}

/// Open sockets, each with a task that reads it.
struct Clients {
    tasks: JoinSet<String>,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    outstanding: AtomicUsize,
    completed: Notify,
}

impl Clients {
    async fn open(system: &System, count: usize) -> Result<Self, BenchError> {
        let mut this = Self { tasks: JoinSet::new(), progress: Arc::default() };
        let handshakes = stream::repeat_with(|| with_deadline("a WebSocket", connect(system.sockets))).take(count);
        let mut sockets = handshakes.buffer_unordered(CONCURRENT_HANDSHAKES);
        while let Some(socket) = sockets.try_next().await? {
            this.tasks.spawn(receive(socket, this.progress.clone()));
        }

        // Pushpin completes a handshake before its subscription.
        system.processes.until_idle().await;
        Ok(this)
    }

    /// Returns the times of up to `rounds` deliveries.
    async fn sample(&mut self, system: &System, messages: usize, rounds: usize) -> Result<Vec<Duration>, BenchError> {
        let mut times = Vec::new();
        while times.len() < rounds && times.iter().sum::<Duration>() < SAMPLING_TIME {
            times.push(self.deliver(system, messages).await?);
        }
        Ok(times)
    }

    /// Publishes `messages`, and returns the time until every socket has all of them.
    async fn deliver(&mut self, system: &System, messages: usize) -> Result<Duration, BenchError> {
        let item = json!({"channel": "room", "formats": {"ws-message": {"content": "x".repeat(MESSAGE_BYTES)}}});
        let body = Bytes::from(json!({"items": [item]}).to_string());
        self.progress.outstanding.store(messages * self.tasks.len(), Relaxed);

        let started = Instant::now();
        load::repeat(system.publisher, "/publish", &body, messages).await?;
        let delivered = async {
            tokio::select! {
                () = self.progress.completed.notified() => Ok(started.elapsed()),
                Some(end) = self.tasks.join_next() => Err(BenchError::Other(format!("a socket was closed: {end:?}"))),
            }
        };
        crate::deadline::with_timeout(Duration::from_secs(300), "all deliveries", delivered).await
    }
}

async fn connect(address: SocketAddr) -> Result<WebSocketStream<TcpStream>, BenchError> {
    let stream = TcpStream::connect(address).await.map_err(BenchError::file(address.to_string()))?;
    let config = WebSocketConfig::default().read_buffer_size(4096);
    let handshake = client_async_with_config(format!("ws://{address}/room"), stream, Some(config)).await;
    Ok(handshake.map_err(|error| BenchError::Other(format!("failed to open a WebSocket: {error}")))?.0)
}

/// Counts the messages until the socket ends, and returns how it has ended.
async fn receive(mut socket: WebSocketStream<TcpStream>, progress: Arc<Progress>) -> String {
    loop {
        match socket.next().await {
            Some(Ok(message)) if message.is_text() => {
                if progress.outstanding.fetch_sub(1, Relaxed) == 1 {
                    progress.completed.notify_one();
                }
            }
            Some(Ok(message)) if !message.is_close() => {}
            end => return format!("{end:?}"),
        }
    }
}
