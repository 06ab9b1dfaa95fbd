//! Registers the node and reports its status when it changes.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use api_client::{Delta, Reflector, failure_detection::PARTICIPANT_ANNOTATION, node_liveness::SHUTDOWN_MESSAGE};
use apimachinery::load_balancer;
use cluster_network::{blocks, node::KUBELET_IP_ANNOTATION};
use component_base::Tasks;
use component_helpers::{local_volumes, taints, wasm_isolation, wasm_only};
use cri::v1;
use ingress_config::ProxyStatus;
use k8s_openapi::{
    api::core::v1::{ContainerImage, Node, NodeStatus, NodeSystemInfo},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
    runtime::watcher,
};
use kubelet_base::{
    events::Severity,
    retry::{API_BACKOFF, WATCH_BACKOFF},
};
use serde_json::json;
use tokio::{sync::watch, time::Instant};

use super::{
    capacity::{self, Capacity},
    disk_health, images, lease, limits, registration, status,
};
use crate::{Config, context::Context};

/// The interval at which the images are listed and the status is compared. Only a change is reported, because each report is a
/// synced write on the servers and an event for every node.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How long the runtime may be unreachable before the node becomes NotReady.
const RUNTIME_DOWN_GRACE: Duration = Duration::from_secs(10);

/// For each node condition, the event reasons for becoming true and for becoming false.
const CONDITION_EVENTS: [(&str, &str, &str); 6] = [
    ("Ready", "NodeReady", "NodeNotReady"),
    ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
    ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
    ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
    (limits::CONDITION, "NodeOutOfCapacity", "NodeHasCapacity"),
    (disk_health::CONDITION, "NodeHasReadonlyFilesystem", "NodeHasWritableFilesystem"),
];

/// The delay that batches the pulls of Pods started together into one status update. It is shorter than a server's delay of
/// their Events, so that both reach the disk with one sync.
const IMAGES_DEBOUNCE: Duration = Duration::from_secs(3);

/// The state of the connection to the container runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RuntimeLink {
    /// Whether the runtime is connected.
    pub up: bool,
    /// Counts connections. Each one may be to a restarted or different runtime.
    pub generation: u64,
}

/// Registers the Node and keeps its annotations and status up to date.
pub struct NodeManager {
    context: Arc<Context>,
    capacity: Capacity,
    port: u16,
    link: watch::Receiver<RuntimeLink>,
    node: Option<Node>,
    info: NodeSystemInfo,
    images: Option<Vec<ContainerImage>>,
    /// The runtime's latest status, including its handlers and features.
    runtime: v1::StatusResponse,
    /// The reason that the runtime is not ready, if any.
    runtime_error: Option<String>,
    synced_generation: u64,
    pod_cidr: Option<String>,
    down_since: Option<Instant>,
}

impl NodeManager {
    /// Creates a manager. `port` is the kubelet API port and `link` reports the runtime connection.
    pub fn new(context: Arc<Context>, capacity: Capacity, port: u16, link: watch::Receiver<RuntimeLink>) -> Self {
        let info = capacity::system_info(&context.config.version, "");
        let down_since = Some(Instant::now());
        let runtime_error = Some("container runtime status check may not have completed yet".to_owned());
        Self {
            context,
            capacity,
            port,
            link,
            node: None,
            info,
            images: None,
            runtime: v1::StatusResponse::default(),
            runtime_error,
            synced_generation: 0,
            pod_cidr: None,
            down_since,
        }
    }

    /// Maintains the Node until the task is cancelled.
    pub async fn run(mut self, tasks: Tasks) {
        self.query_runtime().await;
        let config = &self.context.config;
        let api: Api<Node> = Api::all(config.client.clone());
        let by_name = watcher::Config::default().fields(&format!("metadata.name={}", config.node_name));
        let mut reflector = Reflector::objects(api, by_name).with_backoff(WATCH_BACKOFF);
        self.register_with_retry(&mut reflector).await;
        tasks.spawn("node-lease", lease::renew_forever(self.context.clone()));

        self.context.recorder.node(self.node.as_ref(), Severity::Normal, "Starting", "Starting kubelet.");
        let mut pressures = self.context.pressures.subscribe();
        let mut shortages = self.context.limits.subscribe();
        let mut disk_fault = self.context.disk_health.subscribe();
        let mut shutting_down = self.context.shutting_down.subscribe();
        let mut volumes_in_use = self.context.volumes.mounts.subscribe_in_use();
        let mut devices = self.context.plugins.devices.subscribe();
        let mut load_balancer = self.context.config.load_balancer.clone();
        let mut ingress = self.context.config.ingress.clone();
        let mut report_at = Instant::now() + REPORT_INTERVAL;
        let mut images_at = Some(Instant::now() + IMAGES_DEBOUNCE);
        loop {
            let is_due = report_at <= Instant::now();
            if is_due || images_at.is_some_and(|deadline| deadline <= Instant::now()) {
                images_at = None;
                self.list_images().await;
            }

            self.sync_runtime().await;
            let mut next_sync = report_at;
            match self.sync_node().await {
                Ok(()) if is_due => {
                    report_at = Instant::now() + REPORT_INTERVAL;
                    next_sync = report_at;
                }
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to update node");
                    next_sync = Instant::now() + Duration::from_secs(1);
                }
            }

            if let Some(since) = self.down_since {
                let grace_expiry = since + RUNTIME_DOWN_GRACE;
                if grace_expiry > Instant::now() {
                    next_sync = next_sync.min(grace_expiry);
                }
            }

            next_sync = images_at.map_or(next_sync, |deadline| next_sync.min(deadline));
            tokio::select! {
                Some(delta) = reflector.next_or_error() => match delta.map(own_node) {
                    Ok(Some(node)) => self.set_node(node),
                    // The Node was deleted, so the next sync registers it again.
                    Ok(None) => self.node = None,
                    Err(error) => tracing::debug!(%error, "failed to watch node"),
                },
                Ok(()) = self.link.changed() => self.on_link_change(),
                Ok(()) = pressures.changed() => {}
                Ok(()) = shortages.changed() => {}
                Ok(()) = disk_fault.changed() => {}
                Ok(()) = shutting_down.changed() => {}
                Ok(()) = volumes_in_use.changed() => {}
                Ok(()) = devices.changed() => {}
                Some(()) = changed(load_balancer.as_mut()) => {}
                Some(()) = changed(ingress.as_mut()) => {}
                () = self.context.images.pulled(), if images_at.is_none() => {
                    images_at = Some(Instant::now() + IMAGES_DEBOUNCE);
                }
                () = tokio::time::sleep_until(next_sync) => {}
            }
        }
    }

    /// Registers the node, retrying until it succeeds. Meanwhile, a previously registered Node lets Pods start.
    async fn register_with_retry(&mut self, reflector: &mut Reflector<Arc<Node>>) {
        let mut backoff = API_BACKOFF;
        let mut delay = Duration::ZERO;
        loop {
            let registering = register(self.context.clone(), self.current_status());
            let mut registering = pin!(async move {
                tokio::time::sleep(delay).await;
                registering.await
            });

            let registered = loop {
                self.sync_runtime().await;
                tokio::select! {
                    registered = &mut registering => break registered,
                    Some(delta) = reflector.next_or_error() => {
                        if let Ok(Some(node)) = delta.map(own_node) {
                            self.set_node(node);
                        }
                    }
                    Ok(()) = self.link.changed() => self.on_link_change(),
                }
            };
            match registered {
                Ok(node) => return self.set_node(node),
                Err(error) => tracing::warn!(%error, "failed to register node"),
            }
            delay = backoff.next_delay();
        }
    }

    fn on_link_change(&mut self) {
        let up = self.link.borrow_and_update().up;
        self.down_since = if up { None } else { self.down_since.or(Some(Instant::now())) };
    }

    async fn sync_runtime(&mut self) {
        self.update_pod_cidr().await;
        if self.synced_generation != self.link.borrow().generation {
            self.query_runtime().await;
        }
    }

    fn set_node(&mut self, node: Node) {
        self.context.allocations.update_node(&node);
        self.context.volumes.mounts.observe_node(&node);
        self.context.plugins.observe_node(&node);
        self.context.disk_health.observe_node(&node);
        self.node = Some(node);
    }

    fn current_status(&self) -> NodeStatus {
        let config = &self.context.config;
        let down = self.down_since.is_some_and(|since| since.elapsed() >= RUNTIME_DOWN_GRACE);
        let not_ready = if self.context.is_shutting_down() {
            Some(SHUTDOWN_MESSAGE.to_owned())
        } else if down {
            Some("container runtime is down".to_owned())
        } else {
            self.runtime_error.clone()
        };
        status::generate(
            self.node.as_ref(),
            &status::StatusInputs {
                capacity: &self.capacity,
                devices: self.context.plugins.devices.counts(),
                info: &self.info,
                addresses: config.options.registration.addresses(
                    self.node.as_ref(),
                    &config.node_ips(),
                    &config.node_name,
                ),
                port: self.port,
                images: self.images.as_deref(),
                pressures: self.context.pressures.borrow().clone(),
                shortage: self.context.limits.shortage(),
                disk_fault: self.context.disk_health.fault(),
                runtime: &self.runtime,
                volumes_in_use: self.context.volumes.mounts.volumes_in_use(),
                not_ready,
                now: config.clock.now(),
            },
        )
    }

    /// Reconciles the Node object, and re-registers it if it was deleted.
    async fn sync_node(&mut self) -> Result<(), kube::Error> {
        if self.node.is_none() {
            let node = register(self.context.clone(), self.current_status()).await?;
            self.set_node(node);
        }
        if let Some(node) = &self.node {
            self.context.plugins.devices.observe_node(node).await;
        }

        let annotated = self.annotate().await;
        self.report().await.and(annotated)
    }

    /// Patches the kubelet's own annotations if they differ.
    async fn annotate(&mut self) -> Result<(), kube::Error> {
        let Some(node) = &self.node else { return Ok(()) };
        let current = node.metadata.annotations.as_ref();
        let mut desired = node_annotations(&self.context);
        desired.retain(|name, value| current.and_then(|current| current.get(*name)) != value.as_ref());
        if desired.is_empty() {
            return Ok(());
        }

        let api: Api<Node> = Api::all(self.context.config.client.clone());
        let patch = json!({"metadata": {"annotations": desired}});
        let node = api.patch(&self.context.config.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        self.set_node(node);
        Ok(())
    }

    async fn report(&mut self) -> Result<(), kube::Error> {
        let Some(node) = &self.node else { return Ok(()) };
        let desired = self.current_status();
        let Some(patch) = status::patch(node, &desired) else { return Ok(()) };
        let before = node.status.clone();
        let api: Api<Node> = Api::all(self.context.config.client.clone());
        let name = &self.context.config.node_name;
        let node = api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await?;
        for (condition, if_true, if_false) in CONDITION_EVENTS {
            let is_true = is_true(node.status.as_ref(), condition);
            if is_true != self::is_true(before.as_ref(), condition) {
                let reason = if is_true { if_true } else { if_false };
                let message = format!("Node {name} status is now: {reason}");
                self.context.recorder.node(Some(&node), Severity::Normal, reason, message);
            }
        }

        self.set_node(node);
        Ok(())
    }

    /// Queries the runtime's version and status.
    async fn query_runtime(&mut self) {
        let link = *self.link.borrow();
        if !link.up {
            return;
        }

        self.synced_generation = link.generation;
        let mut runtime = self.context.cri.runtime.clone();
        let version = runtime.version(v1::VersionRequest { version: "v1".to_owned() }).await;
        if let Ok(version) = version {
            let version = version.into_inner();
            self.info.container_runtime_version = format!("{}://{}", version.runtime_name, version.runtime_version);
        }

        // Send the Pod CIDR first, because network readiness depends on it.
        self.pod_cidr = None;
        self.update_pod_cidr().await;
        self.query_runtime_status().await;
        self.down_since = None;
    }

    async fn list_images(&mut self) {
        match images::list(&self.context.cri).await {
            Ok(images) => self.images = Some(images),
            Err(status) => tracing::debug!(%status, "failed to list images"),
        }
    }

    async fn query_runtime_status(&mut self) {
        let status = self.context.cri.runtime.clone().status(v1::StatusRequest { verbose: false }).await;
        self.runtime_error = match status {
            Ok(status) => {
                self.runtime = status.into_inner();
                not_ready_message(&self.runtime.status.clone().unwrap_or_default())
            }
            Err(status) => Some(format!("container runtime status check failed: {}", status.message())),
        };
    }

    /// Sends the node's blocks to the runtime if they have changed. Other runtimes expect one block per IP family, and
    /// a cloud provider routes only those.
    async fn update_pod_cidr(&mut self) {
        let is_built_in = self.context.runtime_name.load().as_str() == cri::RUNTIME_NAME;
        let uses_additional = is_built_in && !self.context.config.options.registration.has_cloud_routes();
        let blocks = self.node.iter().flat_map(if uses_additional { blocks::all } else { blocks::primary });
        let blocks: Vec<String> = blocks.map(|block| block.to_string()).collect();
        let cidr = Some(blocks.join(",")).filter(|cidr| !cidr.is_empty());
        if cidr.is_none() || cidr == self.pod_cidr || !self.link.borrow().up {
            return;
        }

        let network_config = v1::NetworkConfig { pod_cidr: cidr.clone().unwrap_or_default() };
        let runtime_config = Some(v1::RuntimeConfig { network_config: Some(network_config) });
        let request = v1::UpdateRuntimeConfigRequest { runtime_config };
        match self.context.cri.runtime.clone().update_runtime_config(request).await {
            Ok(_) => {
                self.pod_cidr = cidr;
                self.query_runtime_status().await;
            }
            Err(status) => tracing::warn!(%status, "failed to send pod CIDR to the runtime"),
        }
    }
}

/// Returns the Node after a change in a watch of its name, or `None` if it does not exist.
fn own_node(delta: Delta<Arc<Node>>) -> Option<Node> {
    let node = match delta {
        Delta::Replace(listed) => listed.into_values().next(),
        Delta::Apply(_, node) => Some(node),
        Delta::Delete(..) => None,
    };
    node.map(Arc::unwrap_or_clone)
}

/// Creates the Node, or updates the labels and annotations of an existing one.
async fn register(context: Arc<Context>, status: NodeStatus) -> Result<Node, kube::Error> {
    let config = &context.config;
    let api: Api<Node> = Api::all(config.client.clone());
    let labels = node_labels(config);
    let annotations = node_annotations(&context);
    let present = annotations.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?)));
    let present = present.chain(config.initial_annotations.clone()).collect();
    let desired = Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(labels.clone()),
            annotations: Some(present).filter(|present: &BTreeMap<_, _>| !present.is_empty()),
            ..Default::default()
        },
        spec: Some(config.options.registration.spec()),
        status: Some(status),
    };

    match api.create(&PostParams::default(), &desired).await {
        Ok(node) => {
            tracing::info!(node = config.node_name, "registered node");
            Ok(node)
        }
        Err(kube::Error::Api(status)) if status.code == 409 => {
            let mut patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
            // An earlier start may have used another runtime or user.
            for key in [wasm_isolation::LABEL, wasm_only::LABEL] {
                patch["metadata"]["labels"][key] = json!(labels.get(key));
            }
            let node = api.patch(&config.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
            reconcile_spec(&api, config, node).await
        }
        Err(error) => Err(error),
    }
}

/// Sets the provider ID of an existing Node that has none, and logs the settings that come too late for it.
async fn reconcile_spec(api: &Api<Node>, config: &Config, node: Node) -> Result<Node, kube::Error> {
    let spec = node.spec.clone().unwrap_or_default();
    for message in config.options.registration.unapplied(&spec) {
        tracing::warn!("{message}");
    }

    match &config.options.registration.provider_id {
        Some(id) if registration::provider_id(&spec).is_none() => {
            let patch = json!({"spec": {"providerID": id}});
            api.patch(&config.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await
        }
        _ => Ok(node),
    }
}

/// Returns the well-known and configured labels that the kubelet sets on its Node.
pub fn node_labels(config: &Config) -> BTreeMap<String, String> {
    let arch = apimachinery::architecture();
    let own = [
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/hostname", &config.node_name),
        ("kubernetes.io/os", "linux"),
    ];
    let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
    own.into_iter().chain(config.options.registration.labels.clone()).collect()
}

/// Returns the annotations that advertise the node's capabilities and IPs. `None` removes an annotation.
fn node_annotations(context: &Context) -> BTreeMap<&'static str, Option<String>> {
    let load_balancer_ports = context.config.load_balancer.as_ref().map(|offer| offer.borrow().to_string());
    let volumes = context.volumes.local.provisioning_dir().map(str::to_owned);
    let ingress = context.config.ingress.as_ref().map(|status| status.borrow().to_string());
    let listen_ip = context.config.options.listen.ip();
    let kubelet_ip = (listen_ip.is_loopback() && !context.config.node_ip.is_loopback()).then(|| listen_ip.to_string());
    [
        (load_balancer::OFFER, load_balancer_ports),
        (ProxyStatus::ANNOTATION, ingress),
        (local_volumes::DIRECTORY, volumes),
        (taints::AUTONOMOUS, context.config.options.autonomous.then(|| "true".to_owned())),
        (KUBELET_IP_ANNOTATION, kubelet_ip),
        (PARTICIPANT_ANNOTATION, lease::peer_report(&context.config).map(|_| "true".to_owned())),
        (pod_annotations::sqlite::NODE_ANNOTATION, Some("true".to_owned())),
        (pod_annotations::sqlite::MIGRATIONS_NODE_ANNOTATION, Some("true".to_owned())),
        (pod_annotations::key_value::NODE_ANNOTATION, Some("true".to_owned())),
    ]
    .into_iter()
    .chain(context.config.options.registration.annotations(&context.config.node_ips()))
    .collect()
}

/// Waits for a change. Returns `None` if there is no receiver or the channel is closed.
pub(super) async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) -> Option<()> {
    receiver?.changed().await.ok()
}

fn is_true(status: Option<&NodeStatus>, name: &str) -> bool {
    let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == name && condition.status == "True")
}

/// Returns the upstream message for a runtime that is not ready.
fn not_ready_message(status: &v1::RuntimeStatus) -> Option<String> {
    let mut errors = Vec::new();
    for (name, reason) in
        [("RuntimeReady", "container runtime not ready"), ("NetworkReady", "container runtime network not ready")]
    {
        match status.conditions.iter().find(|condition| condition.r#type == name) {
            Some(condition) if condition.status => {}
            Some(condition) => {
                errors.push(format!("{reason}: {name}=false reason:{} message:{}", condition.reason, condition.message))
            }
            None => errors.push(format!("{reason}: {name} is not set")),
        }
    }

    match errors.as_slice() {
        [] => None,
        [one] => Some(one.clone()),
        many => Some(format!("[{}]", many.join(", "))),
    }
}
