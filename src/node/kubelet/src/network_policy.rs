//! The interface between Pod workers and the node's NetworkPolicy enforcement.

use std::{error::Error, net::IpAddr};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

/// The error of a [`NetworkPolicyHook`], whose type depends on the implementation.
pub type EnforcementError = Box<dyn Error + Send + Sync>;

/// Receives the IPs of the node's Pods straight from their sandboxes, and delays a new Pod until its policies are in
/// force.
///
/// The API is no substitute: it learns a Pod's IPs only after the sandbox has them, and may never learn of a static
/// Pod. Host-network Pods are not reported.
pub trait NetworkPolicyHook: Send + Sync {
    /// Reports the IPs of a Pod's sandbox, which may be an adopted one. Called again when the Pod's labels change.
    fn update_pod(&self, pod: &Pod, ips: &[IpAddr]);

    /// Reports that the Pod's sandbox has stopped, so that its IPs may be reused.
    fn remove_pod(&self, pod: &Pod);

    /// Resolves once the policies apply to a new sandbox, which [`Self::update_pod`] has reported. No container starts
    /// in the sandbox before this succeeds. A failure is recorded as an Event and retried.
    fn wait_until_enforced(&self, pod: &Pod, ips: &[IpAddr]) -> BoxFuture<'static, Result<(), EnforcementError>>;
}
