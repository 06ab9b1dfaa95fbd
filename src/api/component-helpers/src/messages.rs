//! Parts of Events and conditions that released versions of `coracle run` recognize.
//!
//! The cluster may be of another release than the command line, so they must not change.

/// In the scheduler's message for a Pod that a taint keeps off a node.
pub const UNTOLERATED_TAINT: &str = "node(s) had untolerated taint(s)";

/// In the rejection of a Pod whose ServiceAccount does not exist.
pub fn service_account_not_found(name: &str) -> String {
    format!("serviceaccount {name:?} not found")
}

/// In a node's report that it cannot listen on a port of the Service `namespace/name`. The node's name follows.
pub fn service_on_node(service: &str) -> String {
    format!("Service {service} on node")
}
