//! Deploys HTTP Pods and probes them continuously from their own node, to check that control plane faults do not affect
//! them.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use kube::Client;
use serde_json::{Value, json};

use crate::cluster::{Cluster, STEP_TIMEOUT, agent_port};

/// Timeout for a probe, with headroom for a busy host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(40);
/// The Pods' image.
const IMAGE: &str = "coracle.local/hello-http:v1";

/// Background threads that probe the Pods, one per node.
#[derive(Debug)]
pub struct Prober {
    stop: Arc<AtomicBool>,
    successes: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Vec<String>>>,
}

/// Imports the image on every node, deploys `pods` replicas and starts probing them.
///
/// # Errors
/// Fails if they are not all ready within [`STEP_TIMEOUT`].
pub async fn deploy(cluster: &Cluster, guest: &Path, pods: usize) -> Result<Prober, String> {
    for agent in 0..cluster.nodes() {
        let disk = cluster.machines().at(agent_port(agent)).disk().to_owned();
        let guest = guest.to_str().ok_or("the guest's path is not valid UTF-8")?;
        let disk = disk.to_str().ok_or("the disk's path is not valid UTF-8")?;
        cluster.local(&["image", "import", guest, "--name", IMAGE, "--data-dir", disk]).await?;
    }

    let client = cluster.client(0);
    let deployment = json!({
        "metadata": {"name": "hello"},
        "spec": {"replicas": pods, "selector": {"matchLabels": {"app": "hello"}}, "template": {
            "metadata": {"labels": {"app": "hello"}},
            "spec": {"containers": [{"name": "hello", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
                "ports": [{"containerPort": 8080}], "readinessProbe": {"httpGet": {"path": "/healthz", "port": 8080}}}]},
        }},
    });
    let request =
        http::Request::post("/apis/apps/v1/namespaces/default/deployments").body(deployment.to_string().into_bytes());
    let created = client.request_text(request.expect("a request")).await;
    created.map_err(|error| format!("failed to create the Deployment: {error}"))?;

    let started = Instant::now();
    let running = loop {
        let running = ready_pods(&client).await;
        match running {
            Ok(running) if running.len() == pods => break running,
            other if started.elapsed() > STEP_TIMEOUT => {
                return Err(format!("expected {pods} ready Pods, got {other:?}"));
            }
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };

    let (stop, successes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut threads = Vec::new();
    for agent in 0..cluster.nodes() {
        let node = format!("n{}", agent + 1);
        let addresses: Vec<_> = running.iter().filter(|(at, _)| *at == node).map(|(_, address)| *address).collect();
        let (stop, successes, network) =
            (stop.clone(), successes.clone(), cluster.machines().at(agent_port(agent)).network().path());
        threads.push(std::thread::spawn(move || probe(&network, &addresses, &stop, &successes)));
    }

    Ok(Prober { stop, successes, threads })
}

/// The node name and address of each ready Pod.
async fn ready_pods(client: &Client) -> Result<Vec<(String, SocketAddr)>, String> {
    let request = http::Request::get("/api/v1/namespaces/default/pods").body(Vec::new()).expect("a request");
    let list = client.request::<Value>(request).await.map_err(|error| error.to_string())?;
    let ready = |pod: &Value| {
        let conditions = pod["status"]["conditions"].as_array()?;
        let ready = conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        let ip = pod["status"]["podIP"].as_str()?.parse().ok()?;
        ready.then(|| (pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned(), SocketAddr::new(ip, 8080)))
    };
    Ok(list["items"].as_array().into_iter().flatten().filter_map(ready).collect())
}

impl Prober {
    /// Stops probing. Returns the number of successful probes and the failures.
    pub fn stop(self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::SeqCst);
        let threads = self.threads.into_iter();
        let failures =
            threads.flat_map(|thread| thread.join().unwrap_or_else(|_| vec!["a probe thread panicked".to_owned()]));
        let failures = failures.collect();
        (self.successes.load(Ordering::SeqCst), failures)
    }

    /// The number of successful probes so far.
    pub fn successes(&self) -> u64 {
        self.successes.load(Ordering::SeqCst)
    }
}

fn probe(network: &str, addresses: &[SocketAddr], stop: &AtomicBool, successes: &AtomicU64) -> Vec<String> {
    let entered = std::fs::File::open(network)
        .and_then(|file| Ok(nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET)?));
    if let Err(error) = entered {
        return vec![format!("failed to enter network namespace {network}: {error}")];
    }

    let mut failures = Vec::new();
    while !stop.load(Ordering::SeqCst) {
        for address in addresses {
            match get(*address) {
                Ok(()) => drop(successes.fetch_add(1, Ordering::SeqCst)),
                Err(error) => failures.push(format!("failed to probe the Pod at {address}: {error}")),
            }
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
    failures
}

fn get(address: SocketAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    write!(stream, "GET / HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    if text.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(std::io::Error::other(format!("{text:?}"))) }
}
