//! Host ports and conflicts between them.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodSpec;

/// The upstream failure reason for a node on which a requested host port is in use.
pub const CONFLICT_REASON: &str = "node(s) didn't have free ports for the requested pod ports";

/// A host port that a Pod binds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The host IP, or `0.0.0.0` for all addresses.
    pub ip: String,
    /// The port number.
    pub port: i32,
}

impl HostPort {
    /// Returns the host ports of a Pod's regular and sidecar containers.
    pub fn all_of(spec: &PodSpec) -> BTreeSet<Self> {
        let sidecars = spec.init_containers.iter().flatten();
        let sidecars = sidecars.filter(|init| init.restart_policy.as_deref() == Some("Always"));
        let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
        let host_ports = ports.filter_map(|port| {
            let number = port.host_port.filter(|number| *number > 0)?;
            let ip = port.host_ip.clone().filter(|ip| !ip.is_empty()).unwrap_or_else(|| "0.0.0.0".to_owned());
            Some(Self { protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()), ip, port: number })
        });
        host_ports.collect()
    }

    /// Returns whether the two ports cannot both be bound on one node.
    pub fn conflicts(&self, other: &Self) -> bool {
        let any = "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || self.ip == any || other.ip == any)
    }
}
