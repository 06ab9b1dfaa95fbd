//! State shared by all components of a kubelet.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cri::extensions::Extensions;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kubelet_base::{events::Recorder, fields::NodeInfo, object_cache::ObjectCache, tokens::Tokens};
use kubelet_plugins::Plugins;
use kubelet_volumes::VolumeManager;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    Config,
    allocations::Allocations,
    eviction::{Pressures, VolumeBaselines},
    images::Images,
    logs::{PodLogs, rotation::Rotation},
    metrics::KubeletMetrics,
    node::{DiskHealth, NodeLimits},
    pod::{admission::Admission, dns::DnsSettings},
    probes::Prober,
    services::Services,
    static_pods::Mirrors,
    throttle::Throttles,
};

/// The clients, caches and managers that Pod workers and node-level tasks share.
pub struct Context {
    /// The startup configuration.
    pub config: Config,
    /// The CRI clients.
    pub cri: cri::Clients,
    /// The runtime name, which prefixes container IDs in Pod status.
    pub runtime_name: ArcSwap<String>,
    /// The extensions that the runtime offers.
    pub extensions: Mutex<Extensions>,
    /// The event recorder.
    pub recorder: Recorder,
    /// The counters and histograms of `/metrics`.
    pub metrics: Arc<KubeletMetrics>,
    /// The image puller.
    pub images: Images,
    /// The service account token cache.
    pub tokens: Tokens,
    /// The volumes of all Pods.
    pub volumes: Arc<VolumeManager>,
    /// The registered plugins and their devices.
    pub plugins: Arc<Plugins>,
    /// The ConfigMaps that Pods reference.
    pub config_maps: ObjectCache<ConfigMap>,
    /// The Secrets that Pods reference.
    pub secrets: ObjectCache<Secret>,
    /// All Services, for environment variables.
    pub services: Services,
    /// Runs probes and lifecycle hook handlers.
    pub prober: Prober,
    /// The limits on concurrent work of Pod workers.
    pub throttles: Throttles,
    /// The node resources allocated to Pods.
    pub allocations: Allocations,
    /// The limits at which the node stops admitting Pods.
    pub limits: NodeLimits,
    /// Whether the node's disk accepts writes.
    pub disk_health: DiskHealth,
    /// The mirror Pods of static Pods.
    pub mirrors: Mirrors,
    /// The node's current pressure conditions.
    pub pressures: watch::Sender<Pressures>,
    /// The usage of persistent volumes, from which eviction measures their growth.
    pub volume_baselines: VolumeBaselines,
    /// Node information for the downward API.
    pub node: NodeInfo,
    /// Cluster and host DNS settings.
    pub dns: DnsSettings,
    /// The node's number of CPUs.
    pub cpu_capacity: usize,
    /// The node's memory capacity in bytes.
    pub memory_capacity: i64,
    /// Whether the host supports `memory.oom.group`.
    pub oom_group: bool,
    /// Whether SELinux is enabled on the host.
    pub has_selinux: bool,
    /// Admission checks for sysctls and AppArmor.
    pub admission: Admission,
    /// The directories of container logs.
    pub pod_logs: Arc<PodLogs>,
    /// Container log rotation.
    pub rotation: Rotation,
    /// Becomes true when the node starts to [shut down](crate::shutdown).
    pub shutting_down: watch::Sender<bool>,
}

impl Context {
    /// Whether Pods are reported as not ready, and no container is started.
    pub fn is_shutting_down(&self) -> bool {
        *self.shutting_down.borrow()
    }
}
