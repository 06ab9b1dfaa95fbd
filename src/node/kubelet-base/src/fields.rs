//! The downward API: renders Pod fields and container resources as strings.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceFieldSelector},
    apimachinery::pkg::api::resource::Quantity,
};

use crate::{pod::PodExt, quantity, resources::inherited};

/// The node information that the downward API exposes.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// The node name.
    pub name: String,
    /// The node's IPs, primary first.
    pub ips: Vec<String>,
    /// The node's allocatable resources, which are the default for unset container limits.
    pub allocatable: BTreeMap<String, Quantity>,
}

/// An invalid downward API reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    /// The field path is not supported.
    #[error("unsupported fieldPath: {0}")]
    UnsupportedPath(String),
    /// The referenced container does not exist.
    #[error("container {0} not found")]
    NoContainer(String),
    /// The resource is not supported.
    #[error("unsupported container resource : {0}")]
    UnsupportedResource(String),
    /// The resource's quantity does not parse.
    #[error("quantity of {0} is not a number")]
    NotANumber(String),
}

/// Renders a field that is available to both environment variables and volumes.
pub fn field_text(pod: &Pod, path: &str) -> Result<String, FieldError> {
    if let Some((field, key)) = subscript(path) {
        let map = match field {
            "metadata.annotations" => &pod.metadata.annotations,
            "metadata.labels" => &pod.metadata.labels,
            _ => return Err(FieldError::UnsupportedPath(path.to_owned())),
        };
        return Ok(map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }

    match path {
        "metadata.annotations" => Ok(format_map(pod.metadata.annotations.as_ref())),
        "metadata.labels" => Ok(format_map(pod.metadata.labels.as_ref())),
        "metadata.name" => Ok(pod.name().to_owned()),
        "metadata.namespace" => Ok(pod.namespace().to_owned()),
        "metadata.uid" => Ok(pod.uid().to_owned()),
        _ => Err(FieldError::UnsupportedPath(path.to_owned())),
    }
}

/// Like [`field_text`], plus the fields available only to environment variables: node name, service account and IPs.
pub fn field_text_env(pod: &Pod, path: &str, node: &NodeInfo, pod_ips: &[String]) -> Result<String, FieldError> {
    let spec = pod.pod_spec();
    match path {
        "spec.nodeName" => Ok(node.name.clone()),
        "spec.serviceAccountName" => Ok(spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default()),
        "status.hostIP" => Ok(node.ips.first().cloned().unwrap_or_default()),
        "status.hostIPs" => Ok(node.ips.join(",")),
        "status.podIP" => Ok(pod_ips.first().cloned().unwrap_or_default()),
        "status.podIPs" => Ok(pod_ips.join(",")),
        _ => field_text(pod, path),
    }
}

/// Renders a container's request or limit. An unset limit defaults to the Pod's limit, then to node allocatable.
pub fn resource_text(
    pod: &Pod,
    selector: &ResourceFieldSelector,
    container: Option<&Container>,
    node: &NodeInfo,
) -> Result<String, FieldError> {
    let named = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let find = |name: &str| pod.find_container(name).ok_or_else(|| FieldError::NoContainer(name.to_owned()));
    let found = named.map(find).transpose()?.map(|(container, _)| container);
    let container = found.as_deref().or(container).ok_or(FieldError::NoContainer(String::new()))?;
    let unsupported = || FieldError::UnsupportedResource(selector.resource.clone());
    let (list, resource) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let known = ["cpu", "memory", "ephemeral-storage"].contains(&resource) || resource.starts_with("hugepages-");
    let resources = inherited(pod, &container.resources.clone().unwrap_or_default());
    let zero = Quantity("0".to_owned());
    let quantity = match list {
        "limits" if known => {
            let limit = resources.limits.as_ref().and_then(|limits| limits.get(resource));
            let limit = limit.filter(|limit| quantity::milli(limit) != Some(0));
            limit.or_else(|| node.allocatable.get(resource)).unwrap_or(&zero)
        }
        "requests" if known => resources.requests.as_ref().and_then(|requests| requests.get(resource)).unwrap_or(&zero),
        _ => return Err(unsupported()),
    };
    quantity::divided(quantity, selector.divisor.as_ref()).ok_or(FieldError::NotANumber(selector.resource.clone()))
}

/// Splits `metadata.labels['key']` into the field path and the key.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (field, rest) = path.strip_suffix("']")?.split_once("['")?;
    Some((field, rest))
}

/// Renders a map as sorted `key="value"` lines.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quote(value))).collect();
    lines.join("\n")
}

/// Quotes like Go's `strconv.Quote`, for the characters that occur in labels and annotations.
fn quote(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');

    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            c if c.is_control() && u32::from(c) < 0x80 => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => quoted.push(c),
        }
    }

    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod() -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "labels": {"b": "2", "a": "x\"y"}},
            "spec": {"serviceAccountName": "robot", "containers": [{"name": "c",
                "resources": {"requests": {"cpu": "250m"}, "limits": {"memory": "64Mi"}}}]}
        }))
        .expect("a pod")
    }

    fn node() -> NodeInfo {
        let allocatable = [("cpu".to_owned(), Quantity("2".to_owned()))].into();
        NodeInfo { name: "node-1".to_owned(), ips: vec!["127.0.0.1".to_owned()], allocatable }
    }

    #[test]
    fn field_paths_resolve() {
        let ips = ["127.64.0.2".to_owned()];
        for (path, expected) in [
            ("metadata.name", "p"),
            ("metadata.labels['b']", "2"),
            ("metadata.labels['none']", ""),
            ("metadata.labels", "a=\"x\\\"y\"\nb=\"2\""),
            ("spec.nodeName", "node-1"),
            ("spec.serviceAccountName", "robot"),
            ("status.podIP", "127.64.0.2"),
            ("status.hostIP", "127.0.0.1"),
        ] {
            assert_eq!(field_text_env(&pod(), path, &node(), &ips).as_deref(), Ok(expected), "{path}");
        }

        assert!(field_text(&pod(), "spec.nodeName").is_err(), "not available in volumes");
    }

    #[test]
    fn unset_limit_defaults_to_pod_limit_or_node_allocatable() {
        let mut pod = pod();
        let text = |pod: &Pod, resource: &str, divisor: &str| {
            let selector = ResourceFieldSelector {
                resource: resource.to_owned(),
                divisor: Some(Quantity(divisor.to_owned())),
                container_name: None,
            };
            resource_text(pod, &selector, pod.containers().first(), &node())
        };
        assert_eq!(text(&pod, "requests.cpu", "1m").as_deref(), Ok("250"));
        assert_eq!(text(&pod, "limits.cpu", "1").as_deref(), Ok("2"));
        assert_eq!(text(&pod, "limits.memory", "1Mi").as_deref(), Ok("64"));
        assert!(text(&pod, "limits.bananas", "1").is_err());

        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        pod.spec.as_mut().expect("is set").resources = serde_json::from_value(limits).expect("resources");
        assert_eq!(text(&pod, "limits.cpu", "1").as_deref(), Ok("1"));
        assert_eq!(text(&pod, "limits.memory", "1Mi").as_deref(), Ok("64"));
    }
}
