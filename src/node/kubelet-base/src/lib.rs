//! The types that the kubelet shares with its volumes, its plugins and the node's API client.

#![forbid(unsafe_code)]

pub mod events;
pub mod expansion;
pub mod fields;
pub mod object_cache;
pub mod objects;
pub mod pod;
pub mod quantity;
pub mod resources;
pub mod retry;
pub mod rpc;
pub mod tls;
pub mod tokens;
pub mod volume_source;

use std::{collections::HashMap, hash::Hash, path::PathBuf, sync::Arc};

use component_base::{SharedClock, Tasks};

use crate::{events::Recorder, fields::NodeInfo, tokens::Tokens};

/// The settings and clients that the kubelet passes to its volumes and plugins.
#[derive(Clone)]
pub struct NodeContext {
    /// The node's name, IPs and allocatable resources.
    pub info: NodeInfo,
    /// The directory for Pod volumes and the kubelet's own state.
    pub root_dir: PathBuf,
    /// The absolute path of the directory for the sockets and mount points of plugins.
    pub kubelet_dir: PathBuf,
    /// An API client authenticated as `system:node:NAME`.
    pub client: kube::Client,
    /// Reports whether the API server has listed this node's Pods. Until then the offline cache may serve the client.
    pub has_listed_pods: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The service account token cache.
    pub tokens: Tokens,
    /// The event recorder.
    pub recorder: Recorder,
    /// The wall clock.
    pub clock: SharedClock,
    /// The tasks that stop with the kubelet.
    pub tasks: Tasks,
}

/// Frees most of a map's memory once most of its entries have been removed.
pub fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > 64 && map.len() < map.capacity() / 8 {
        map.shrink_to(map.len() * 2);
    }
}
