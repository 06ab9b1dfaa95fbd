//! The kubelet: runs the Pods assigned to this node on any CRI runtime.
//!
//! ```text
//!   API server ── pods ──► pods.rs ──► pod/worker ── CRI ──► runtime
//!        ▲                                │  ▲                  │
//!        └── status, events ◄─────────────┘  └── events ◄───────┘
//! ```
//!
//! [`start`] registers the node, maintains its Lease and status, and runs one worker per Pod (`pod/worker`). Pure
//! functions compute a Pod's actions (`pod/actions.rs`) and its status (`status/generate.rs`). After a restart, the
//! kubelet recovers its state from the runtime.
//!
//! The kubelet is event-driven. It watches Pods, ConfigMaps, Secrets, Services and its Node, streams container events,
//! and uses inotify for log files and the runtime socket. Timers drive only time-based work (probes, backoff, tokens,
//! the Lease) and the relisting of runtimes that have no event stream (`runtime_events`).

#![forbid(unsafe_code)]

mod allocations;
mod backoff;
pub mod config;
mod context;
mod credentials;
mod duration;
mod eviction;
mod image_archives;
mod image_gc;
mod images;
mod logs;
mod metrics;
mod network_policy;
mod node;
mod pod;
mod pod_adapters;
mod pods;
mod probes;
mod pull_records;
mod pulls;
mod runtime_events;
mod runtime_state;
mod server;
mod services;
mod shutdown;
mod single_flight;
mod static_pods;
mod status;
mod throttle;
mod wasm_image;

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use component_base::Tasks;
use fs_utils::watch::FsWatch;
use kubelet_base::{NodeContext, events::Recorder, fields::NodeInfo, object_cache::ObjectCache, tokens::Tokens};
use kubelet_plugins::{Plugins, claimed_kubelet_dir, serve_sockets};
use kubelet_volumes::{LocalVolumes, MOUNTS_DIR, TMPFS_DIR, VolumeManager, clear_tmpfs};
use net_utils::{ListenError, listen};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use config::{Config, ConfigError, Options, TunnelHandler};
pub use credentials::CredentialProviders;
pub use eviction::{EvictionSettings, FileSystem, Signal};
pub use image_gc::ImageGcPolicy;
pub use kubelet_volumes::{MARKER_FILES as VOLUME_MARKER_FILES, prepare_tmpfs};
pub use logs::{PodLogsDir, external_log_dirs, remove_external_logs};
pub use network_policy::NetworkPolicyHook;
pub use node::{CloudProvider, Registration, Reservation, memory_capacity, stop_all_pods};
pub use pod::{
    admission::NotNamespacedError,
    dns::{HostDns, HostDnsSource},
};

use crate::{
    allocations::Allocations,
    context::Context,
    eviction::SignalObserver,
    image_gc::ImageGc,
    images::Images,
    logs::{PodLogs, rotation::Rotation},
    metrics::KubeletMetrics,
    node::{Capacity, DiskHealth, NodeLimits, NodeManager, RuntimeLink, node_labels},
    pod::{admission::Admission, dns::DnsSettings, predicates::NodeView},
    pods::Pods,
    probes::Prober,
    server::{Api, Usage},
    services::Services,
    static_pods::Mirrors,
    throttle::Throttles,
};

/// An error that prevents the kubelet from starting.
#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    /// A kubelet directory could not be created.
    #[error("failed to create kubelet directory {path}: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The directory for container logs could not be set up.
    #[error("failed to set up the directory for pod logs (--pod-logs-dir): {0}")]
    PodLogs(#[source] std::io::Error),
    /// The kubelet API port could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// An inotify instance could not be created.
    #[error("failed to initialize inotify: {0}")]
    Files(std::io::Error),
    /// An allowed unsafe sysctl is not namespaced, so Pods could change it for the whole node.
    #[error("invalid allowed unsafe sysctls: {0}")]
    Sysctls(#[source] NotNamespacedError),
    /// The reserved resources exceed the node's.
    #[error("failed to reserve resources: {0}")]
    Reservation(#[source] ConfigError),
}

/// A handle to a running kubelet.
pub struct Kubelet {
    /// The address of the kubelet API.
    pub address: SocketAddr,
    context: Arc<Context>,
    pods: Pods,
    /// Its receivers are held by everything that may still have to correct a status.
    stale_statuses: watch::Sender<()>,
}

impl Kubelet {
    /// Waits until no Pod is shown as ready merely because it was ready before the kubelet started. A Pod whose status
    /// cannot be written is skipped. It does not resolve before the API server and the runtime have listed the node's
    /// Pods.
    pub async fn readiness_reported(&self) {
        self.stale_statuses.closed().await;
    }

    /// Reports the node and its Pods as not ready, and stops the containers within `grace`. With `has_peers`, it first
    /// lets other nodes stop sending them traffic.
    pub async fn shut_down_pods(&self, grace: Duration, has_peers: bool) {
        // Just after its start, the kubelet has not adopted the running Pods, and would skip their hooks.
        let _ = tokio::time::timeout(shutdown::REPORT_TIMEOUT, self.readiness_reported()).await;
        shutdown::stop_pods(&self.context, &self.pods, grace, has_peers).await;

        // A mount would keep the user from deleting the data directory.
        if let Err(error) = clear_tmpfs(&self.context.config.root_dir) {
            tracing::warn!(%error, "failed to remove secret volumes");
        }
    }
}

/// Starts a kubelet whose components run in `tasks`. Containers keep running when the tasks stop, and the next kubelet
/// adopts them.
///
/// # Errors
/// Fails if the root directory or the listener cannot be set up.
pub async fn start(config: Config, tasks: &Tasks) -> Result<Kubelet, KubeletError> {
    let root = config.root_dir.clone();
    let failed = |source| KubeletError::Directory { path: root.clone(), source };
    std::fs::create_dir_all(root.join("pods")).map_err(failed)?;

    // Volumes contain Secrets.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    std::fs::set_permissions(&root, private).map_err(failed)?;
    let volumes = config.volumes_dir.clone();
    let local_volumes = LocalVolumes::open(&volumes, config.options.local_volumes, &*config.entropy)
        .map_err(|source| KubeletError::Directory { path: volumes, source })?;
    let acceptor = server::acceptor(&config.tls);
    let (listener, address) = listen(config.options.listen, "the kubelet's API", "--kubelet-listen").await?;
    let port = address.port();
    let mut listeners = vec![listener];
    if config.options.listen_on_localhost {
        listeners.push(listen((Ipv4Addr::LOCALHOST, port).into(), "the kubelet's API", "--kubelet-listen").await?.0);
    }
    let files = FsWatch::new().map_err(KubeletError::Files)?;

    let admission = Admission::new(&config.options.allowed_unsafe_sysctls).map_err(KubeletError::Sysctls)?;
    let extended = config.options.extended_resources.clone();
    let capacity = Capacity { extended, ..Capacity::read(&root, config.options.max_pods, &config.options.eviction) };
    let capacity = capacity.reserve(config.options.reservation).map_err(KubeletError::Reservation)?;
    let (recorder, writing) = Recorder::new(config.client.clone(), config.clock.clone(), &config.node_name);
    let context = build_context(config, &capacity, recorder, admission, local_volumes, tasks, &files);
    let context = Arc::new(context?);
    context.volumes.reconstruct().await;
    context.plugins.resume().await;

    let (stale_statuses, stale_status) = watch::channel(());
    let pods = Pods::new(context.clone(), tasks.clone(), stale_status);
    metrics::register_collector(&context, &pods);

    let (link, link_receiver) = watch::channel(RuntimeLink::default());
    tasks.spawn("node-limits", NodeLimits::follow(context.clone(), link_receiver.clone()));
    if let Some(dir) = context.config.options.image_archive_dir.clone() {
        context.images.set_importing(true);
        let importer = image_archives::follow(dir, context.clone(), files.clone(), pods.clone(), link_receiver.clone());
        tasks.spawn("image-archives", importer);
    }
    let manager = NodeManager::new(context.clone(), capacity, port, link_receiver);
    let usage = Usage::new(context.config.clock.now());
    let observer = Arc::new(SignalObserver::new(root, context.cri.clone()));
    let image_gc = Arc::new(ImageGc::new(context.clone(), pods.clone(), observer.clone()));
    let api = Arc::new(Api {
        context: context.clone(),
        pods: pods.clone(),
        image_gc: image_gc.clone(),
        files: files.clone(),
        usage,
        health_checks: 0.into(),
    });
    let sampler = api.clone();
    let eviction = eviction::Manager::new(context.clone(), pods.clone(), observer, image_gc.clone());
    tasks.spawn("image-gc", image_gc.run());
    tasks.spawn("disk-health", DiskHealth::follow(context.clone(), pods.clone()));
    tasks.spawn("eviction", eviction.run());
    tasks.spawn("usage", async move { sampler.usage.count(&sampler.context).await });
    tasks.spawn("event-writer", writing);
    tasks.spawn("file-changes", files.clone().run());
    tasks.spawn("log-rotation", context.rotation.clone().run());
    let shared = context.clone();
    tasks.spawn("services", async move { shared.services.follow(&shared.config.watches.services).await });
    pod_adapters::serve_deferred_volumes(&context, &pods);
    tasks.spawn("plugin-sockets", serve_sockets(context.plugins.clone(), pods.clone()));
    tasks.spawn("device-health", pod_adapters::wake_on_device_change(context.clone(), pods.clone()));
    for listener in listeners {
        tasks.spawn("kubelet-server", server::serve(listener, acceptor.clone(), api.clone()));
    }
    tasks.spawn("node", manager.run(tasks.clone()));
    tasks.spawn("runtime-events", follow_runtime(context.clone(), files.clone(), pods.clone(), link));
    tasks.spawn("clock", pods.clone().follow_clock());
    match context.config.options.static_pod_path.clone() {
        Some(path) => tasks.spawn("static-pods", static_pods::follow(path, context.clone(), files, pods.clone())),
        None => pods.replace_static_pods(Vec::new()),
    }

    tasks.spawn("mirror-pods", Mirrors::reconcile(context.clone()));
    tasks.spawn("pods", pods.clone().follow());
    tracing::info!(node = context.config.node_name, port, "kubelet started");
    Ok(Kubelet { address, context, pods, stale_statuses })
}

/// Returns the directories below which the kubelet with the root directory `root` mounts the volumes of Pods.
pub fn mount_dirs(root: &Path) -> Vec<PathBuf> {
    let of_drivers = claimed_kubelet_dir(root).into_iter().flat_map(|dir| [dir.join("pods"), dir.join("plugins")]);
    [root.join("pods"), root.join(MOUNTS_DIR), root.join(TMPFS_DIR)].into_iter().chain(of_drivers).collect()
}

fn build_context(
    mut config: Config,
    capacity: &Capacity,
    recorder: Recorder,
    admission: Admission,
    local_volumes: LocalVolumes,
    tasks: &Tasks,
    files: &FsWatch,
) -> Result<Context, KubeletError> {
    let metrics = Arc::new(KubeletMetrics::new(&config.metrics));
    let cri = cri::client::connect_observed(&config.cri_socket, Some(metrics.clone()));
    let clock = config.clock.clone();
    let pod_logs = PodLogs::open(&config.root_dir, &config.options.pod_logs_dir).map_err(KubeletError::PodLogs)?;
    config.log_bytes_max = pod_logs.file_bytes_max(config.log_bytes_max);
    let rotation = Rotation::new(cri.clone(), clock.clone(), config.log_bytes_max, config.log_files_max)
        .map_err(KubeletError::Files)?;
    let info = NodeInfo { name: config.node_name.clone(), ips: config.node_ips(), allocatable: capacity.allocatable() };

    let as_registered = NodeView {
        name: config.node_name.clone(),
        labels: node_labels(&config),
        taints: config.options.registration.taints.clone(),
        ..NodeView::default()
    };

    let mut epoch = [0; 8];
    config.entropy.fill(&mut epoch);

    let tokens = Tokens::new(config.client.clone(), clock.clone(), config.has_listed_pods.clone());
    let node = NodeContext {
        info: info.clone(),
        root_dir: config.root_dir.clone(),
        kubelet_dir: config.options.kubelet_dir.clone(),
        client: config.client.clone(),
        has_listed_pods: config.has_listed_pods.clone(),
        tokens: tokens.clone(),
        recorder: recorder.clone(),
        clock,
        tasks: tasks.clone(),
    };
    let plugins = Arc::new(Plugins::new(node.clone(), files.clone()));
    let agent_socket = config.agent_socket.as_ref().map(|socket| socket.path().to_owned());
    let disk_budget = config.options.eviction.disk_budget();
    let volumes = VolumeManager::new(
        node,
        plugins.clone(),
        local_volumes,
        agent_socket,
        disk_budget,
        config.is_trial,
        metrics.clone(),
    );

    Ok(Context {
        extensions: Mutex::default(),
        runtime_name: ArcSwap::from_pointee(cri::RUNTIME_NAME.to_owned()),
        images: Images::new(cri.clone(), recorder.clone(), tokens.clone(), &config),
        tokens,
        volumes: Arc::new(volumes),
        plugins,
        config_maps: ObjectCache::new(config.client.clone()),
        secrets: ObjectCache::new(config.client.clone()),
        services: Services::new(hex::encode(epoch)),
        prober: Prober::new(cri.clone(), &config.cri_socket, config.listen_port),
        throttles: Throttles::default(),
        allocations: Allocations::new(&capacity.allocatable(), as_registered),
        limits: NodeLimits::new(capacity),
        disk_health: DiskHealth::default(),
        mirrors: Mirrors::default(),
        pressures: watch::Sender::default(),
        shutting_down: watch::Sender::default(),
        volume_baselines: Default::default(),
        node: info,
        dns: DnsSettings {
            servers: config.cluster_dns.clone(),
            domain: config.cluster_domain.clone(),
            host: config.host_dns.clone(),
        },
        cpu_capacity: capacity.cpus,
        memory_capacity: i64::try_from(capacity.memory).unwrap_or(i64::MAX),
        oom_group: pod::config::supports_oom_group(),
        has_selinux: pod::security_modules::has_selinux(),
        admission,
        pod_logs: Arc::new(pod_logs),
        rotation,
        recorder,
        metrics,
        cri,
        config,
    })
}

/// Forwards runtime events to the Pod workers and publishes whether the runtime is connected.
async fn follow_runtime(context: Arc<Context>, files: FsWatch, pods: Pods, link: watch::Sender<RuntimeLink>) {
    let listed = |runtime_name, extensions, list| {
        // Store the name first, because it prefixes the container IDs that the workers will report.
        context.runtime_name.store(Arc::new(runtime_name));
        *context.extensions.lock() = extensions;
        pods.runtime_listed(list);
        link.send_modify(|link| *link = RuntimeLink { up: true, generation: link.generation + 1 });
    };

    let lost = |status: &tonic::Status| {
        if link.borrow().up {
            tracing::warn!(%status, "lost connection to the container runtime");
        }
        link.send_if_modified(|link| std::mem::replace(&mut link.up, false));
    };
    runtime_state::follow(&context, &files, listed, |event| pods.event(event), lost).await;
}
