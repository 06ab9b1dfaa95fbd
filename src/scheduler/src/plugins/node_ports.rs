//! The NodePorts plugin: prevents host port conflicts.

use component_helpers::host_ports::CONFLICT_REASON;

use super::Rejection;
use crate::{cache::NodeInfo, framework::Cycle};

/// Rejects nodes on which a requested host port is in use.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    let requested = &cycle.pod.host_ports;
    if !requested.is_empty() && node.host_ports().any(|used| requested.iter().any(|port| port.conflicts(used))) {
        return Err(Rejection::resolvable(CONFLICT_REASON));
    }
    Ok(())
}
