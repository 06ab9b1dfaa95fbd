//! The kinds of network namespace in which guests run.

use std::sync::Arc;

use crate::SharedNamespace;

/// The network namespace of a Pod, which must be that of this process.
#[derive(Debug, Clone)]
pub enum NetworkNamespace {
    /// The node's: for `hostNetwork`, and for Wasm-only Pods in the userspace datapath.
    Node,
    /// The one that all Wasm-only Pods share in the kernel datapath.
    Shared(Arc<SharedNamespace>),
    /// The Pod's own, if it has Linux containers or CNI plugins are used.
    Pod,
}
