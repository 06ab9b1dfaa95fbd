//! Registers the node and reports its status when it changes.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use apimachinery::load_balancer;
use component_base::Tasks;
use component_helpers::local_volumes;
use cri::v1;
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::{
    api::core::v1::{ContainerImage, Node, NodeSpec, NodeStatus, NodeSystemInfo},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
    runtime::{WatchStreamExt, watcher},
};
use serde_json::json;
use tokio::{sync::watch, time::Instant};

use super::{
    capacity::{self, Capacity},
    images, lease, status,
};
use crate::{Config, context::Context, events::Severity, watching::Patience};

/// However quiet it is, the status is written that often.
const REPORT_EVERY: Duration = Duration::from_secs(300);
/// A runtime that is back within that time was never away.
const PATIENCE_WITH_RUNTIME: Duration = Duration::from_secs(10);

/// What events say of the node's conditions: as they become true, and as they cease to be.
const TOLD: [(&str, &str, &str); 4] = [
    ("Ready", "NodeReady", "NodeNotReady"),
    ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
    ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
    ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
];

/// Pods that come together bring their images together, and these are told at once.
const IMAGES_SETTLE: Duration = Duration::from_secs(10);

/// Whether the runtime is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RuntimeLink {
    /// It answers.
    pub up: bool,
    /// How often it was connected; each time is another runtime.
    pub generation: u64,
}

/// Keeps the node.
pub struct NodeManager {
    context: Arc<Context>,
    capacity: Capacity,
    port: u16,
    link: watch::Receiver<RuntimeLink>,
    node: Option<Node>,
    info: NodeSystemInfo,
    images: Option<Vec<ContainerImage>>,
    /// What the runtime says it can do.
    runtime: v1::StatusResponse,
    /// What it says is wrong with it.
    runtime_trouble: Option<String>,
    asked: u64,
    pod_cidr: Option<String>,
    down_since: Option<Instant>,
}

impl NodeManager {
    /// The kubelet serves at `port`, and `link` tells of the runtime.
    pub fn new(context: Arc<Context>, capacity: Capacity, port: u16, link: watch::Receiver<RuntimeLink>) -> Self {
        let info = capacity::system_info(&context.config.version, "");
        let down_since = Some(Instant::now());
        let runtime_trouble = Some("container runtime status check may not have completed yet".to_owned());
        Self {
            context,
            capacity,
            port,
            link,
            node: None,
            info,
            images: None,
            runtime: v1::StatusResponse::default(),
            runtime_trouble,
            asked: 0,
            pod_cidr: None,
            down_since,
        }
    }

    /// Keeps the node for ever.
    pub async fn run(mut self, tasks: Tasks) {
        self.ask_runtime().await;
        let config = &self.context.config;
        let api: Api<Node> = Api::all(config.client.clone());
        let own = watcher::Config::default().fields(&format!("metadata.name={}", config.node_name));
        let mut events = api_client::watcher(api, own).backoff(Patience::default()).boxed();
        self.begin(&mut events).await;
        let config = &self.context.config;
        tasks.spawn("node-lease", lease::keep(config.client.clone(), config.clock.clone(), config.node_name.clone()));
        self.context.recorder.node(self.node.as_ref(), Severity::Normal, "Starting", "Starting kubelet.");
        let mut pressures = self.context.pressures.subscribe();
        let mut load_balancer = self.context.config.load_balancer.clone();
        let mut report_at = Instant::now() + REPORT_EVERY;
        let mut images_at = Some(Instant::now() + IMAGES_SETTLE);
        let mut is_listed = true;
        loop {
            let heartbeat = report_at <= Instant::now();
            if heartbeat || images_at.is_some_and(|moment| moment <= Instant::now()) {
                images_at = None;
                self.list_images().await;
            }
            self.look_at_runtime().await;
            let mut look_at = report_at;
            match self.write(heartbeat).await {
                Ok(()) if heartbeat => {
                    report_at = Instant::now() + REPORT_EVERY;
                    look_at = report_at;
                }
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "the node cannot be written");
                    look_at = Instant::now() + Duration::from_secs(1);
                }
            }
            if let Some(since) = self.down_since {
                let verdict_at = since + PATIENCE_WITH_RUNTIME;
                if verdict_at > Instant::now() {
                    look_at = look_at.min(verdict_at);
                }
            }
            look_at = images_at.map_or(look_at, |moment| look_at.min(moment));
            tokio::select! {
                Some(event) = events.next() => match event {
                    Ok(watcher::Event::Init) => is_listed = false,
                    Ok(watcher::Event::Apply(node) | watcher::Event::InitApply(node)) => {
                        is_listed = true;
                        self.know(node);
                    }
                    Ok(watcher::Event::InitDone) if is_listed => {}
                    Ok(watcher::Event::InitDone | watcher::Event::Delete(_)) => self.node = None,
                    Err(error) => tracing::debug!(%error, "the node cannot be watched"),
                },
                Ok(()) = self.link.changed() => self.see_link(),
                Ok(()) = pressures.changed() => {}
                Some(()) = changed(load_balancer.as_mut()) => {}
                () = self.context.images.pulled(), if images_at.is_none() => {
                    images_at = Some(Instant::now() + IMAGES_SETTLE);
                }
                () = tokio::time::sleep_until(look_at) => {}
            }
        }
    }

    /// Registers the node. Until that is done, what the API server had of it before is enough for its pods to start.
    async fn begin(&mut self, events: &mut BoxStream<'static, Result<watcher::Event<Node>, watcher::Error>>) {
        let mut patience = Patience::default();
        let mut pause = Duration::ZERO;
        loop {
            let registering = register(self.context.clone(), self.present_status());
            let mut registering = pin!(async move {
                tokio::time::sleep(pause).await;
                registering.await
            });
            let registered = loop {
                self.look_at_runtime().await;
                tokio::select! {
                    registered = &mut registering => break registered,
                    Some(event) = events.next() => {
                        if let Ok(watcher::Event::Apply(node) | watcher::Event::InitApply(node)) = event {
                            self.know(node);
                        }
                    }
                    Ok(()) = self.link.changed() => self.see_link(),
                }
            };
            match registered {
                Ok(node) => return self.know(node),
                Err(error) => tracing::warn!(%error, "the node cannot be registered"),
            }
            pause = patience.next().unwrap_or(REPORT_EVERY);
        }
    }

    fn see_link(&mut self) {
        let up = self.link.borrow_and_update().up;
        self.down_since = if up { None } else { self.down_since.or(Some(Instant::now())) };
    }

    async fn look_at_runtime(&mut self) {
        self.tell_pod_cidr().await;
        if self.asked != self.link.borrow().generation {
            self.ask_runtime().await;
        }
    }

    fn know(&mut self, node: Node) {
        self.context.allocations.see_node(&node);
        self.node = Some(node);
    }

    fn present_status(&self) -> NodeStatus {
        let config = &self.context.config;
        let down = self.down_since.is_some_and(|since| since.elapsed() >= PATIENCE_WITH_RUNTIME);
        let not_ready = if down { Some("container runtime is down".to_owned()) } else { self.runtime_trouble.clone() };
        status::generate(
            self.node.as_ref(),
            &status::Facts {
                capacity: &self.capacity,
                info: &self.info,
                address: config.node_ip.to_string(),
                hostname: &config.node_name,
                port: self.port,
                images: self.images.as_deref(),
                pressures: self.context.pressures.borrow().clone(),
                runtime: &self.runtime,
                not_ready,
                now: config.clock.now(),
            },
        )
    }

    /// Brings the API server's node in line with this one, which is here also where somebody has deleted it.
    async fn write(&mut self, heartbeat: bool) -> Result<(), kube::Error> {
        if self.node.is_none() {
            let node = register(self.context.clone(), self.present_status()).await?;
            self.know(node);
        }
        let annotated = self.annotate().await;
        self.report(heartbeat).await.and(annotated)
    }

    /// Writes those annotations that are the kubelet's and say something else.
    async fn annotate(&mut self) -> Result<(), kube::Error> {
        let Some(node) = &self.node else { return Ok(()) };
        let written = node.metadata.annotations.as_ref();
        let mut wanted = own_annotations(&self.context);
        wanted.retain(|name, value| written.and_then(|written| written.get(*name)) != value.as_ref());
        if wanted.is_empty() {
            return Ok(());
        }
        let api: Api<Node> = Api::all(self.context.config.client.clone());
        let patch = json!({"metadata": {"annotations": wanted}});
        let node = api.patch(&self.context.config.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        self.know(node);
        Ok(())
    }

    async fn report(&mut self, heartbeat: bool) -> Result<(), kube::Error> {
        let Some(node) = &self.node else { return Ok(()) };
        let wanted = self.present_status();
        let Some(patch) = status::patch(node, &wanted, heartbeat) else { return Ok(()) };
        let before = node.status.clone();
        let api: Api<Node> = Api::all(self.context.config.client.clone());
        let name = &self.context.config.node_name;
        let node = api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await?;
        for (condition, if_true, if_false) in TOLD {
            let is_true = is_true(node.status.as_ref(), condition);
            if is_true != self::is_true(before.as_ref(), condition) {
                let what = if is_true { if_true } else { if_false };
                let message = format!("Node {name} status is now: {what}");
                self.context.recorder.node(Some(&node), Severity::Normal, what, message);
            }
        }
        self.know(node);
        Ok(())
    }

    /// Asks the runtime who it is and how it is.
    async fn ask_runtime(&mut self) {
        let link = *self.link.borrow();
        if !link.up {
            return;
        }
        self.asked = link.generation;
        let mut runtime = self.context.cri.runtime.clone();
        let version = runtime.version(v1::VersionRequest { version: "v1".to_owned() }).await;
        if let Ok(version) = version {
            let version = version.into_inner();
            self.info.container_runtime_version = format!("{}://{}", version.runtime_name, version.runtime_version);
        }
        // The address range of its pods, before it is asked whether its network is ready.
        self.pod_cidr = None;
        self.tell_pod_cidr().await;
        self.ask_condition().await;
        self.down_since = None;
    }

    async fn list_images(&mut self) {
        match images::list(&self.context.cri).await {
            Ok(images) => self.images = Some(images),
            Err(status) => tracing::debug!(%status, "the runtime does not tell its images"),
        }
    }

    async fn ask_condition(&mut self) {
        let status = self.context.cri.runtime.clone().status(v1::StatusRequest { verbose: false }).await;
        self.runtime_trouble = match status {
            Ok(status) => {
                self.runtime = status.into_inner();
                trouble(&self.runtime.status.clone().unwrap_or_default())
            }
            Err(status) => Some(format!("container runtime status check failed: {}", status.message())),
        };
    }

    async fn tell_pod_cidr(&mut self) {
        let cidr = self.node.as_ref().and_then(|node| node.spec.as_ref()?.pod_cidr.clone());
        if cidr.is_none() || cidr == self.pod_cidr || !self.link.borrow().up {
            return;
        }
        let network_config = v1::NetworkConfig { pod_cidr: cidr.clone().unwrap_or_default() };
        let runtime_config = Some(v1::RuntimeConfig { network_config: Some(network_config) });
        let request = v1::UpdateRuntimeConfigRequest { runtime_config };
        match self.context.cri.runtime.clone().update_runtime_config(request).await {
            Ok(_) => {
                self.pod_cidr = cidr;
                self.ask_condition().await;
            }
            Err(status) => tracing::warn!(%status, "the runtime cannot be told its address range"),
        }
    }
}

/// Makes the node, or takes over the one that is there.
async fn register(context: Arc<Context>, status: NodeStatus) -> Result<Node, kube::Error> {
    let config = &context.config;
    let api: Api<Node> = Api::all(config.client.clone());
    let labels = own_labels(config);
    let annotations = own_annotations(&context);
    let present = annotations.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?))).collect();
    let taints = Some(config.taints.clone()).filter(|taints| !taints.is_empty());
    let wanted = Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(labels.clone()),
            annotations: Some(present).filter(|present: &BTreeMap<_, _>| !present.is_empty()),
            ..Default::default()
        },
        spec: Some(NodeSpec { taints, ..Default::default() }),
        status: Some(status),
    };
    match api.create(&PostParams::default(), &wanted).await {
        Ok(node) => {
            tracing::info!(node = config.node_name, "the node is registered");
            Ok(node)
        }
        Err(kube::Error::Api(status)) if status.code == 409 => {
            let patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
            api.patch(&config.node_name, &PatchParams::default(), &Patch::Merge(&patch)).await
        }
        Err(error) => Err(error),
    }
}

/// The labels that the node has from its kubelet.
pub fn own_labels(config: &Config) -> BTreeMap<String, String> {
    let arch = capacity::architecture();
    let own = [
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/hostname", &config.node_name),
        ("kubernetes.io/os", "linux"),
    ];
    let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
    own.into_iter().chain(config.labels.clone()).collect()
}

/// The annotations by which the node says what it offers beyond a kubelet's; `None` where it does not.
fn own_annotations(context: &Context) -> BTreeMap<&'static str, Option<String>> {
    let balances = context.config.load_balancer.as_ref().map(|offer| offer.borrow().to_string());
    let volumes = context.local_volumes.offered().map(str::to_owned);
    [(load_balancer::OFFER, balances), (local_volumes::DIRECTORY, volumes)].into()
}

/// Returns when there is something new; `None` when there never will be.
async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) -> Option<()> {
    receiver?.changed().await.ok()
}

fn is_true(status: Option<&NodeStatus>, name: &str) -> bool {
    let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == name && condition.status == "True")
}

/// What a kubelet says of a runtime that is not ready.
fn trouble(status: &v1::RuntimeStatus) -> Option<String> {
    let mut found = Vec::new();
    for (name, what) in
        [("RuntimeReady", "container runtime not ready"), ("NetworkReady", "container runtime network not ready")]
    {
        match status.conditions.iter().find(|condition| condition.r#type == name) {
            Some(condition) if condition.status => {}
            Some(condition) => {
                found.push(format!("{what}: {name}=false reason:{} message:{}", condition.reason, condition.message))
            }
            None => found.push(format!("{what}: {name} is not set")),
        }
    }
    match found.as_slice() {
        [] => None,
        [one] => Some(one.clone()),
        many => Some(format!("[{}]", many.join(", "))),
    }
}
