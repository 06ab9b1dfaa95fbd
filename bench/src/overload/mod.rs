//! `bench overload`: the latency of a node's Lease updates while the API server is overloaded in four ways at once.
//!
//! One ServiceAccount overloads a single-node cluster for 20 s (`--overload-seconds`):
//!
//! - **Ten times the capacity.** Capacity is the rate at which 32 HTTP/2 connections list 1,000 ConfigMaps back to
//!   back. Lists are then sent at ten times that rate, without waiting for responses and without retries. The report
//!   has the ratio that the client achieved.
//! - **A hanging webhook.** 200 creates wait in a webhook that never responds.
//! - **10,000 idle connections (`--overload-connections`).** Half have made one authenticated request beforehand. The
//!   others complete a TLS handshake during the load, and send nothing. The server closes those beyond its limits.
//! - **A watcher that never reads.** It watches the ConfigMaps, one of which is updated every 50 ms.
//!
//! Meanwhile a client on its own thread impersonates a node and updates its Lease, with pauses of 50 ms. Memory is
//! reported before the load, at its peak, and after all these connections have closed.
//!
//! [`slow_lists`] and [`app`] run before that.

mod app;
mod slow_lists;

use std::{
    fmt::Display,
    net::Ipv4Addr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::{
    body::{Bytes, Incoming},
    client::conn::http2,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::{Config, client::ConfigExt};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{interval, sleep},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    Arguments,
    cluster::{self, Cluster, NAMESPACE, core_path, group_path, send},
    control_plane::RaisedFileLimit,
    deadline::with_deadline,
    error::BenchError,
    report::{Report, progress},
};

const OBJECTS: usize = 1000;
const HANGING_WRITES: usize = 200;
const OVERLOAD_FACTOR: f64 = 10.0;
const LOAD_CONNECTIONS: usize = 32;
/// Further requests of the load are not sent. It is below the stream limit of the load's connections.
const OUTSTANDING_MAX: usize = 20_000;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const MEGABYTE: f64 = 1e6;

fn failed(error: impl Display) -> BenchError {
    BenchError::Other(format!("failed to generate load: {error}"))
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let _open_files = RaisedFileLimit::new();
    let webhook = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
    let tenant = Tenant::prepare(cluster, &webhook).await?;
    slow_lists::measure(arguments, cluster, &tenant, report).await?;
    app::measure(arguments, cluster, report).await?;

    let before = cluster.processes.settled_usage(arguments).await;
    report.record_latencies(
        "Lease update, idle",
        &renew_lease(cluster.config.clone(), "idle", Duration::from_secs(2)).await?,
    );

    let connect_senders = async || try_join_all((0..LOAD_CONNECTIONS).map(|_| tenant.connect(2 << 20))).await;
    let capacity = lists_per_second(&connect_senders().await?, Duration::from_secs(arguments.load_seconds)).await?;
    report.record("Overload: capacity", "lists/s", capacity);

    progress("overload: idle connections, hanging writes and a stalled watch");
    let half = arguments.overload_connections / 2;
    let idle = stream::iter(0..half).map(async |_| {
        let sender = tenant.connect(64 << 10).await?;
        sender.call(Method::GET, "/version", None).await.map(|_| sender)
    });
    let idle: Vec<_> = idle.buffer_unordered(32).try_collect().await?;
    // At its limit the server closes the oldest idle connections, so those that carry the load come last.
    let senders = connect_senders().await?;
    let watcher = tenant.connect(64 << 10).await?;
    let stalled_watch = watcher.start(Method::GET, &core_path("configmaps?watch=true"), None).await?;
    let hanging = hang_writes(&tenant, &webhook).await?;

    progress("overload: measuring");
    let duration = Duration::from_secs(arguments.overload_seconds);
    let (latencies, [sent, served, rejected], silent, peak) = tokio::try_join!(
        renew_lease(cluster.config.clone(), "overloaded", duration),
        send_lists(&senders, OVERLOAD_FACTOR * capacity, duration),
        open_silent_connections(&tenant, half, duration),
        update_and_sample_memory(cluster, duration),
    )?;
    drop((idle, watcher, stalled_watch, hanging, silent, senders, webhook));

    report.record_latencies("Lease update, overloaded", &latencies);
    report.record("Overload: offered load / capacity", "", sent / capacity);
    report.record("Overload: served", "lists/s", served);
    report.record("Overload: rejected with 429", "lists/s", rejected);
    let after = cluster.processes.settled_usage(arguments).await;
    for (when, memory) in [("before", before.memory), ("at the peak", peak), ("afterwards", after.memory)] {
        report.record(format!("Overload: memory {when}"), "MB", memory / MEGABYTE);
    }
    Ok(())
}

/// The ServiceAccount that causes the load.
struct Tenant {
    address: String,
    tls: TlsConnector,
    authorization: Arc<str>,
}

impl Tenant {
    /// Creates the objects to list, the permissions, and a webhook configuration for the creation of Secrets.
    async fn prepare(cluster: &Cluster, webhook: &TcpListener) -> Result<Self, BenchError> {
        let create = async |number| cluster.create(&core_path("configmaps"), &config_map(number, 0)).await.map(drop);
        stream::iter(0..OBJECTS).map(create).buffer_unordered(16).try_collect::<()>().await?;

        let binding = json!({
            "metadata": {"name": "load"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": NAMESPACE}],
        });
        cluster.create(&group_path("rbac.authorization.k8s.io/v1", "rolebindings"), &binding).await?;
        let configuration = json!({"metadata": {"name": "hang"}, "webhooks": [{
            "name": "hang.example.test", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
            "clientConfig": {"url": format!("https://{}/", webhook.local_addr().map_err(failed)?)},
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}],
        }]});
        cluster.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &configuration).await?;

        let token = cluster.create(&core_path("serviceaccounts/default/token"), &json!({"spec": {}})).await?;
        let token: String = serde_json::from_value(serde_json::from_str::<Value>(&token)?["status"]["token"].take())?;
        let mut config = cluster.config.clone();
        config.auth_info = Default::default();
        let mut tls = config.rustls_client_config()?;
        tls.alpn_protocols = vec![b"h2".to_vec()];

        let address = config.cluster_url.authority().map(ToString::to_string).unwrap_or_default();
        Ok(Self { address, tls: TlsConnector::from(Arc::new(tls)), authorization: format!("Bearer {token}").into() })
    }

    async fn handshake(&self) -> Result<TlsStream<TcpStream>, BenchError> {
        let stream = TcpStream::connect(&self.address).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        self.tls.connect(ServerName::try_from("kubernetes").map_err(failed)?, stream).await.map_err(failed)
    }

    /// Opens an HTTP/2 connection on which the server can send `window` unread bytes per stream.
    async fn connect(&self, window: u32) -> Result<Sender, BenchError> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window);
        let (requests, connection) = builder.handshake(TokioIo::new(self.handshake().await?)).await.map_err(failed)?;
        tokio::spawn(connection);
        Ok(Sender { requests, authorization: self.authorization.clone(), accept: "application/json" })
    }
}

/// A connection that never retries a request.
#[derive(Clone)]
struct Sender {
    requests: http2::SendRequest<Full<Bytes>>,
    authorization: Arc<str>,
    accept: &'static str,
}

impl Sender {
    async fn start(&self, method: Method, path: &str, body: Option<Value>) -> Result<Response<Incoming>, BenchError> {
        let request = Request::builder().method(method).uri(format!("https://kubernetes{path}"));
        let request = request
            .header(header::AUTHORIZATION, &*self.authorization)
            .header(header::ACCEPT, self.accept)
            .header(header::CONTENT_TYPE, "application/json");
        let body = Full::from(body.map(|body| body.to_string()).unwrap_or_default());
        self.requests.clone().send_request(request.body(body).map_err(failed)?).await.map_err(failed)
    }

    /// Discards the response's body.
    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<StatusCode, BenchError> {
        let mut response = self.start(method, path, body).await?;
        while response.frame().await.transpose().map_err(failed)?.is_some() {}
        Ok(response.status())
    }

    async fn list(&self) -> Result<StatusCode, BenchError> {
        match self.call(Method::GET, &core_path("configmaps"), None).await? {
            status @ (StatusCode::OK | StatusCode::TOO_MANY_REQUESTS) => Ok(status),
            status => Err(failed(status)),
        }
    }
}

fn config_map(number: usize, version: usize) -> Value {
    json!({"metadata": {"name": format!("object-{number}")}, "data": {"key": format!("{version:0100}")}})
}

/// Lists back to back on each connection.
async fn lists_per_second(senders: &[Sender], duration: Duration) -> Result<f64, BenchError> {
    let started = Instant::now();
    let client = async |sender: &Sender| {
        let mut served = 0;
        while started.elapsed() < duration {
            served += u32::from(sender.list().await?.is_success());
        }
        Ok::<_, BenchError>(served)
    };
    let served: u32 = try_join_all(senders.iter().map(client)).await?.into_iter().sum();
    Ok(f64::from(served) / started.elapsed().as_secs_f64())
}

/// Sends lists at `rate`, whether or not earlier ones have completed. Returns the rates of sent, served and rejected lists.
async fn send_lists(senders: &[Sender], rate: f64, duration: Duration) -> Result<[f64; 3], BenchError> {
    let started = Instant::now();
    let mut ticks = interval(Duration::from_millis(5));
    let mut requests = JoinSet::new();
    let mut sent = 0_u32;
    let mut served = 0_u32;
    let mut rejected = 0_u32;
    while started.elapsed() < duration {
        ticks.tick().await;
        while let Some(status) = requests.try_join_next() {
            let status: Result<StatusCode, BenchError> = status.map_err(failed)?;
            if status?.is_success() { served += 1 } else { rejected += 1 }
        }

        while f64::from(sent) < rate * started.elapsed().as_secs_f64() && requests.len() < OUTSTANDING_MAX {
            let sender = senders[sent as usize % senders.len()].clone();
            requests.spawn(async move { sender.list().await });
            sent += 1;
        }
    }
    Ok([sent, served, rejected].map(|count| f64::from(count) / started.elapsed().as_secs_f64()))
}

/// Returns once all writes have reached the webhook. They hang until the result is dropped, or for the webhook's timeout.
async fn hang_writes(tenant: &Tenant, webhook: &TcpListener) -> Result<(JoinSet<()>, Vec<TcpStream>), BenchError> {
    let sender = tenant.connect(64 << 10).await?;
    let mut writes = JoinSet::new();
    let mut calls = Vec::new();
    for number in 0..HANGING_WRITES {
        let sender = sender.clone();
        let secret = json!({"metadata": {"name": format!("secret-{number}")}});
        writes.spawn(async move { _ = sender.call(Method::POST, &core_path("secrets"), Some(secret)).await });
        calls.push(with_deadline("a call of the webhook", async { webhook.accept().await.map_err(failed) }).await?.0);
    }
    Ok((writes, calls))
}

/// Completes `count` TLS handshakes over `duration`, and sends nothing.
async fn open_silent_connections(
    tenant: &Tenant,
    count: usize,
    duration: Duration,
) -> Result<Vec<TlsStream<TcpStream>>, BenchError> {
    let started = tokio::time::Instant::now();
    let open = async |number| {
        tokio::time::sleep_until(started + duration.mul_f64(number as f64 / count as f64)).await;
        tenant.handshake().await
    };
    stream::iter(0..count).map(open).buffer_unordered(256).try_collect().await
}

/// Produces events for the stalled watch. Returns the cluster's highest memory usage.
async fn update_and_sample_memory(cluster: &Cluster, duration: Duration) -> Result<f64, BenchError> {
    let started = Instant::now();
    let mut peak = 0.0_f64;
    for version in (1..).take_while(|_| started.elapsed() < duration) {
        send(&cluster.client, Method::PUT, &core_path("configmaps/object-0"), Some(&config_map(0, version))).await?;
        if version % 10 == 1 {
            peak = peak.max(cluster.processes.usage().memory);
        }
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(peak)
}

/// Updates the Lease of the node `name`, and returns the latencies. It has its own thread, so that the load's client does not delay it.
async fn renew_lease(mut config: Config, name: &'static str, duration: Duration) -> Result<Vec<Duration>, BenchError> {
    config.auth_info.impersonate = Some(format!("system:node:{name}"));
    config.auth_info.impersonate_groups = Some(vec!["system:nodes".to_owned()]);
    let renew = async move {
        let client = cluster::client(config)?;
        let started = Instant::now();
        let mut latencies = Vec::new();
        let lease = send(&client, Method::POST, LEASES, Some(&json!({"metadata": {"name": name}, "spec": {}}))).await?;
        let mut lease: Value = serde_json::from_str(&lease)?;

        while started.elapsed() < duration || latencies.is_empty() {
            lease["spec"]["leaseTransitions"] = latencies.len().into();
            let sent = Instant::now();
            lease =
                serde_json::from_str(&send(&client, Method::PUT, &format!("{LEASES}/{name}"), Some(&lease)).await?)?;
            latencies.push(sent.elapsed());
            sleep(SAMPLE_INTERVAL).await;
        }
        Ok::<_, BenchError>(latencies)
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed);
    tokio::task::spawn_blocking(move || runtime()?.block_on(renew)).await.map_err(failed)?
}
