//! The records of sandboxes and containers.
//!
//! The journal stores them as protobuf, so a tag must never be reused. `Deserialize` only reads format 1, and a new
//! field needs `#[serde(skip)]`.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
};

use cni::PodIps;
use cri::v1;
use prost::Message;
use serde::Deserialize;

/// The exit code of a process killed by SIGKILL.
pub const EXIT_KILLED: i32 = 137;

/// The immutable state of a sandbox.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct SandboxRecord {
    /// The sandbox ID.
    pub id: String,
    /// The config from `RunPodSandbox`.
    pub config: v1::PodSandboxConfig,
    /// The runtime handler from `RunPodSandbox`.
    pub runtime_handler: String,
    /// The creation time in Unix nanoseconds.
    pub created_at: i64,
    /// The Pod IP. Unspecified on the host network.
    pub ip: IpAddr,
    /// The additional IP of a dual-stack Pod.
    pub ipv6: Option<Ipv6Addr>,
    /// The ID of the resume key at the time of creation. The key changes when the node restarts. `None` without a key, and
    /// in the records of release 0.1.0.
    #[serde(skip)]
    pub resume_key_id: Option<String>,
}

impl SandboxRecord {
    /// Returns the Pod's IPs, unless it uses the host network or CNI plugins gave it only an IPv6 address.
    pub fn pod_ips(&self) -> Option<PodIps> {
        match self.ip {
            IpAddr::V4(ipv4) if !self.uses_host_network() => Some(PodIps { ipv4, ipv6: self.ipv6 }),
            _ => None,
        }
    }

    /// Returns whether the sandbox uses the host network and so has no Pod IP.
    pub fn uses_host_network(&self) -> bool {
        uses_host_network(&self.config)
    }
}

/// Returns whether `config` requests the host network.
pub fn uses_host_network(config: &v1::PodSandboxConfig) -> bool {
    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    let options = security.and_then(|security| security.namespace_options.as_ref());
    options.is_some_and(|options| options.network() == v1::NamespaceMode::Node)
}

/// The immutable state of a container.
#[derive(Clone, PartialEq, Message, Deserialize)]
pub struct ContainerRecord {
    /// The container ID.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The container's name and attempt number.
    #[prost(message, required, tag = "2")]
    pub metadata: v1::ContainerMetadata,
    /// The requested image.
    #[prost(message, required, tag = "3")]
    pub image: v1::ImageSpec,
    /// The image's repo digest, or its ID if it has none.
    #[prost(string, tag = "4")]
    pub image_ref: String,
    /// The image ID.
    #[prost(string, tag = "5")]
    pub image_id: String,
    /// The labels from the container config.
    #[prost(map = "string, string", tag = "6")]
    pub labels: HashMap<String, String>,
    /// The annotations from the container config.
    #[prost(map = "string, string", tag = "7")]
    pub annotations: HashMap<String, String>,
    /// The mounts from the container config.
    #[prost(message, repeated, tag = "8")]
    pub mounts: Vec<v1::Mount>,
    /// The host path of the log. Empty if there is none.
    #[prost(string, tag = "9")]
    pub log_path: String,
    /// The resource limits at creation, or after recovery the latest ones.
    #[prost(message, optional, tag = "10")]
    pub resources: Option<v1::LinuxContainerResources>,
    /// The creation time in Unix nanoseconds.
    #[prost(int64, tag = "11")]
    pub created_at: i64,
    /// The rest of the config, encrypted, if the next runtime may resume the container.
    #[prost(bytes = "vec", tag = "12")]
    #[serde(skip)]
    pub sealed_config: Vec<u8>,
    /// The resolved user of a Linux container.
    #[prost(message, optional, tag = "13")]
    #[serde(skip)]
    pub user: Option<v1::LinuxContainerUser>,
}

/// The exit status of a container.
#[derive(Clone, PartialEq, Eq, Message, Deserialize)]
pub struct ExitRecord {
    /// The exit code, or 128 plus the signal number.
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// A CamelCase reason such as `Completed` or `OOMKilled`.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// A human-readable explanation.
    #[prost(string, tag = "3")]
    pub message: String,
    /// The exit time in Unix nanoseconds.
    #[prost(int64, tag = "4")]
    pub at: i64,
}

impl ExitRecord {
    /// Returns the status of a container whose exit was not observed, with the Kubernetes reason for that.
    pub fn unknown(message: String, at: i64) -> Self {
        Self { code: EXIT_KILLED, reason: "ContainerStatusUnknown".to_owned(), message, at }
    }
}

/// The protobuf form of a [`SandboxRecord`].
#[derive(Message)]
struct SandboxMessage {
    #[prost(message, required, tag = "1")]
    config: v1::PodSandboxConfig,
    #[prost(string, tag = "2")]
    runtime_handler: String,
    #[prost(int64, tag = "3")]
    created_at: i64,
    #[prost(string, tag = "4")]
    ip: String,
    #[prost(string, optional, tag = "5")]
    ipv6: Option<String>,
    #[prost(string, optional, tag = "6")]
    resume_key_id: Option<String>,
}

impl SandboxRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let message = SandboxMessage {
            config: self.config.clone(),
            runtime_handler: self.runtime_handler.clone(),
            created_at: self.created_at,
            ip: self.ip.to_string(),
            ipv6: self.ipv6.map(|ip| ip.to_string()),
            resume_key_id: self.resume_key_id.clone(),
        };
        message.encode_to_vec()
    }

    pub(super) fn decode(id: &str, bytes: &[u8]) -> Option<Self> {
        let SandboxMessage { config, runtime_handler, created_at, ip, ipv6, resume_key_id } =
            Message::decode(bytes).ok()?;
        let ip = ip.parse().ok()?;
        let ipv6 = ipv6.map(|ip| ip.parse()).transpose().ok()?;
        Some(Self { id: id.to_owned(), config, runtime_handler, created_at, ip, ipv6, resume_key_id })
    }
}
