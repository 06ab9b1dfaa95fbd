//! The call with which the kubelet's API reaches the writable layers that the runtime keeps for apps.

use prost::{Enumeration, Message};
use serde::Serialize;

use crate::protocol::{Call, Method};

/// To the runtime: applies an action to the writable layers of an app that are in no volume, and lists those with data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WrittenFiles {
    /// An [`Action`].
    #[prost(enumeration = "Action", tag = "1")]
    pub action: i32,
    /// The name of the app's Namespace.
    #[prost(string, tag = "2")]
    pub namespace: String,
    /// The UID of that Namespace.
    #[prost(string, tag = "3")]
    pub namespace_uid: String,
    /// The name of the app. `None` deletes the layers of a Namespace that has no Pods left.
    #[prost(string, optional, tag = "4")]
    pub app: Option<String>,
    /// Limits the action to the layer of this Pod.
    #[prost(string, optional, tag = "5")]
    pub pod: Option<String>,
    /// The patterns of the app's own temporary files, one per line.
    #[prost(string, tag = "6")]
    pub temporary: String,
}

impl Call for WrittenFiles {
    const METHOD: Method = Method::WrittenFiles;
    const BYTES_MAX: usize = 1 << 20;
    type Response = Layers;
}

/// The effect of [`WrittenFiles`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Action {
    /// Changes nothing.
    List = 0,
    /// Moves the layer into the app's volume before any other.
    Prefer = 1,
    /// Kills the containers, and deletes the layers.
    Drop = 2,
}

/// The result of [`WrittenFiles`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Layers {
    /// A preferred one is first.
    #[prost(message, repeated, tag = "1")]
    pub layers: Vec<Layer>,
}

/// The data in one writable layer.
#[derive(Clone, PartialEq, Eq, Message, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Layer {
    /// The first Pod that has used it.
    #[prost(string, tag = "1")]
    pub pod: String,
    /// Whether a container uses it.
    #[prost(bool, tag = "2")]
    pub is_in_use: bool,
    /// The directory on the node that has the files.
    #[prost(string, tag = "3")]
    pub host_path: String,
    /// The paths in the container of some or all of the files.
    #[prost(string, repeated, tag = "4")]
    pub paths: Vec<String>,
    /// The number of files.
    #[prost(uint64, tag = "5")]
    pub files: u64,
    /// Their total size.
    #[prost(uint64, tag = "6")]
    pub bytes: u64,
}
