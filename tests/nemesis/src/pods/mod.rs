//! The Pods that run during the faults, and the checks on them.
//!
//! A DaemonSet and a Deployment of HTTP components each run behind a Service. They use no disk space, so they are
//! bystanders of every fault that leaves their runtime alone.
//!
//! | property | module |
//! |---|---|
//! | a Pod that has responded keeps responding on its own node until its runtime is stopped | [`responses`] |
//! | a Service's responses come only from its own Pods | [`responses`] |
//! | no Pod is evicted or replaced, unless its node's disk was wiped | [`status`] |
//! | no workload that promises at most one instance gets a second Pod | `singletons` |
//! | after the faults, all Pods are ready and respond through their Service on every node | both |

pub(crate) mod manifests;
mod prober;
pub mod responses;
mod singletons;
pub mod status;

use std::{
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use http::Method;
use serde_json::Value;

use self::{
    manifests::{HELLO_IMAGE, PODS, PORT, WRITER_IMAGE},
    prober::Prober,
    responses::Counts,
    status::{App, Pod, State},
};
use crate::{
    cluster::{Cluster, Host},
    liveness::eventually,
    machines::conditions::Condition,
};

/// Deadline for all Pods to be ready. It exceeds the kubelet's longest backoff for restarts and pulls, five minutes.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(330);
/// Deadline for ready Pods to respond through their Services.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);

/// The deployed Pods, and the threads that send them requests.
#[derive(Debug)]
pub struct Workload {
    cluster: Arc<Cluster>,
    probers: Vec<Prober>,
    /// The Pods when they were last all ready.
    pods: Vec<Pod>,
    /// When `pods` was last verified.
    verified: Instant,
}

impl Workload {
    /// Pushes the guests in `guests` to the cluster registry, deploys the Pods, and waits until they serve.
    ///
    /// # Errors
    /// Fails if a request fails or the Pods do not become ready.
    pub async fn deploy(cluster: Arc<Cluster>, guests: &Path) -> Result<Self, String> {
        for (file, image) in [("hello-http.wasm", HELLO_IMAGE), ("probe.wasm", WRITER_IMAGE)] {
            cluster.subcommand(&[0], &["image", "push", &guests.join(file).to_string_lossy(), image]).await?;
        }

        singletons::deploy(&cluster).await?;
        let nodes = cluster.nodes();
        let mut services = Vec::new();
        for app in App::ALL {
            let (collection, controller) = manifests::controller(app, nodes.len());
            cluster.request(0, Method::POST, collection, Some(&controller)).await?;
            let service = cluster.request(0, Method::POST, manifests::SERVICES, Some(&manifests::service(app))).await?;
            let ip = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse().ok());
            let ip = ip.ok_or_else(|| format!("the Service has no cluster IP: {service}"))?;
            services.push((app, SocketAddr::new(ip, PORT)));
        }

        let probers = nodes.into_iter().map(|node| Prober::start(cluster.clone(), node, services.clone())).collect();
        let mut workload = Self { cluster, probers, pods: Vec::new(), verified: Instant::now() };
        workload.verify_recovery().await?;
        Ok(workload)
    }

    /// Waits until all Pods are ready and respond through their Services on every node. All faults must have healed.
    ///
    /// # Errors
    /// Fails if a Pod was evicted or replaced, or a deadline passes.
    pub async fn verify_recovery(&mut self) -> Result<(), String> {
        // The inner error is final, so it ends the wait.
        let pods = eventually(READY_TIMEOUT, || self.ready_pods()).await??;
        for prober in &self.probers {
            prober.set_pods(&pods);
        }

        let since = Instant::now();
        let is_reachable = |pod: &Pod, node: &str| pod.app == App::Web || pod.node == node;
        for prober in &self.probers {
            let node = prober.node().to_string();
            let expected: Vec<&Pod> = pods.iter().filter(|pod| is_reachable(pod, &node)).collect();
            eventually(SERVICE_TIMEOUT, || async { prober.responses().check_served(&expected, since) }).await?;
        }

        self.pods = pods;
        self.verified = since;
        for prober in &self.probers {
            prober.responses().set_verified(since);
        }
        Ok(())
    }

    /// Waits until every node that is not `down` has served its own Pods through their Services.
    ///
    /// # Errors
    /// Fails if a node has not done so within `deadline`.
    pub async fn verify_local_service(&self, down: &[Host], deadline: Duration) -> Result<(), String> {
        let since = Instant::now();
        for prober in self.probers.iter().filter(|prober| !down.contains(&prober.node())) {
            let node = prober.node().to_string();
            let expected: Vec<&Pod> = self.pods.iter().filter(|pod| pod.node == node).collect();
            eventually(deadline, || async { prober.responses().check_served(&expected, since) }).await?;
        }
        Ok(())
    }

    /// Returns the counts of requests and the violations since the last call.
    pub fn take_results(&self) -> (Counts, Vec<String>) {
        let mut counts = Counts::default();
        let mut violations = Vec::new();
        for prober in &self.probers {
            let (node_counts, node_violations) = prober.responses().take_results();
            counts += node_counts;
            violations.extend(node_violations);
        }
        (counts, violations)
    }

    /// Returns the Pods if all are ready. The inner error reports lost Pods.
    async fn ready_pods(&self) -> Result<Result<Vec<Pod>, String>, String> {
        let list = self.cluster.request(0, Method::GET, PODS, None).await?;
        let mut pods = status::bystanders(&list);
        if let Err(lost) =
            status::check_none_lost(&self.pods, &pods, |node| was_wiped(&self.cluster, node, self.verified))
        {
            return Ok(Err(lost));
        }

        let events = self.cluster.request(0, Method::GET, singletons::REPLACEMENT_EVENTS, None).await?;
        if let Err(violation) = singletons::check(&list, &events) {
            return Ok(Err(violation));
        }

        // Another fault may have made the `writer` fault's own delete fail.
        if let Some(writer) = status::writer(&list) {
            delete_pod(&self.cluster, writer).await?;
            return Err(format!("Pod {writer} is not deleted"));
        }

        status::check_all_ready(&pods, self.probers.len())?;
        pods.retain(|pod| pod.state == State::Ready);
        Ok(Ok(pods))
    }
}

/// Runs a Pod that writes without end on `node`, awaits `during`, and deletes the Pod.
///
/// Concurrent faults may make either request fail. [`Workload::verify_recovery`] deletes a Pod that is left over.
pub async fn with_writer(cluster: &Cluster, node: Host, seed: u64, during: impl Future<Output = ()>) {
    let name = format!("writer-{seed:x}");
    let _ = request_any(cluster, Method::POST, PODS, Some(&manifests::writer(&name, node, seed))).await;
    during.await;
    let _ = delete_pod(cluster, &name).await;
}

async fn delete_pod(cluster: &Cluster, name: &str) -> Result<Value, String> {
    request_any(cluster, Method::DELETE, &format!("{PODS}/{name}"), None).await
}

/// Sends an idempotent request to all servers, and returns the first success.
pub(crate) async fn request_any(
    cluster: &Cluster,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<Value, String> {
    let requests =
        (0..cluster.server_slots()).map(|server| Box::pin(cluster.request(server, method.clone(), path, body)));
    let (response, _) = futures::future::select_ok(requests).await?;
    Ok(response)
}

fn was_wiped(cluster: &Cluster, node: &str, since: Instant) -> bool {
    let host = cluster.nodes().into_iter().find(|host| host.to_string() == node);
    host.is_some_and(|host| cluster.machine(host).conditions().held_since(Condition::DiskWiped, since))
}
