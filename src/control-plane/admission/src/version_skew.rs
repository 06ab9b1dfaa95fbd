//! Rejects the registration, the status and the heartbeats of an agent that is too old. Its Node becomes NotReady, and the agent logs
//! the message.
//!
//! An upgraded agent may write its Node's metadata while the stored status still has the old version.

use apimachinery::{json::str_at, status::Status};
use auth::{ObjectReader, node::node_name};
use component_helpers::version_skew;
use serde_json::Value;

use crate::{Operation, Request};

/// Requests from users other than nodes pass.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    let Some(name) = node_name(request.user) else { return Ok(()) };
    let check = |node: &Value| {
        let checked = version_skew::check(&format!("node {name}"), str_at(node, "/status/nodeInfo/kubeletVersion"));
        checked.map_err(|error| request.forbidden(&error.to_string()))
    };

    match (request.group, request.resource, request.subresource, request.operation) {
        ("", "nodes", "", Operation::Create) | ("", "nodes", "status", Operation::Update) => {
            request.object.as_deref().map_or(Ok(()), check)
        }
        ("coordination.k8s.io", "leases", "", Operation::Create | Operation::Update) => {
            reader.get("", "nodes", "", name).as_deref().map_or(Ok(()), check)
        }
        _ => Ok(()),
    }
}
