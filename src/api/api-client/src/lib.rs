//! Decodes API responses for the built-in clients as tolerantly as client-go does.
//!
//! The API accepts whatever kube-apiserver's Go types accept, and k8s-openapi's types are stricter: they reject a condition whose
//! `lastTransitionTime` is `null`, for example. A strict decode is tried first, so ordinary objects cost nothing extra.
//!
//! One object never stops a watch: [`watcher`] logs and skips an object that cannot be decoded even so. All watchers of a process
//! share one decoded copy of each object. A component that keeps a store of objects uses a [`Reflector`], or subscribes to one
//! of its node's [`ClusterWatches`].
//!
//! Nodes and the command line reach the servers through a [`pool`], which fails over between them.

#![forbid(unsafe_code)]

mod decode;
pub mod failure_detection;
mod indexer;
mod instances;
pub mod metered;
pub mod node_liveness;
pub mod pool;
pub mod proxy;
mod raw_object;
mod reflector;
mod request_error;
pub mod retry;
mod service;
mod shared;
mod shared_watch;
mod watcher;

pub use decode::{decode, request, request_object};
pub use indexer::Indexer;
pub use instances::INSTANCES;
pub use raw_object::RawObject;
pub use reflector::{Delta, ObjectKey, Reflector};
pub use request_error::{ACCESS_COMMAND, RequestError};
pub use service::service;
pub use shared::decode_shared;
pub use shared_watch::{ClusterWatches, SharedWatch, Subscription};
pub use watcher::{dynamic_watcher, full_watcher, watcher};

/// An API object whose kind is known at compile time.
pub trait Object:
    kube::Resource<DynamicType = ()> + Clone + serde::de::DeserializeOwned + Send + Sync + 'static
{
}

impl<K: kube::Resource<DynamicType = ()> + Clone + serde::de::DeserializeOwned + Send + Sync + 'static> Object for K {}
