//! Parses and validates static Pod manifests.

use std::{fmt::Display, path::Path};

use apimachinery::{
    meta,
    schema::{
        builtin,
        decode::{DecodeOutput, decode},
    },
};
use cri::labels;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The annotation with the hash of a manifest's path and content. The hash is also the Pod's UID.
pub const CONFIG_HASH: &str = "kubernetes.io/config.hash";

/// A parsed manifest.
#[derive(Debug)]
pub struct Manifest {
    /// The defaulted Pod, bound to this node.
    pub pod: Pod,
    /// Warnings about unknown or duplicate fields.
    pub problems: Vec<String>,
}

/// Parses the contents of `file` into a static Pod for `node`.
///
/// # Errors
/// Returns the upstream kubelet's message if the manifest is invalid.
pub fn read(text: &[u8], file: &Path, node: &str, now: Timestamp) -> Result<Manifest, String> {
    let value: Value = serde_yaml_ng::from_slice(text).map_err(|error| parse_error(&error))?;
    let (version, kind) = (value["apiVersion"].as_str(), value["kind"].as_str());
    if (version, kind) != (Some("v1"), Some("Pod")) {
        let (version, kind) = (version.unwrap_or_default(), kind.unwrap_or_default());
        return Err(parse_error(&format!(
            "expected apiVersion \"v1\" and kind \"Pod\", found apiVersion {version:?} and kind {kind:?}"
        )));
    }

    let schema = builtin::of("", "v1", "Pod").expect("pods are built in");
    let DecodeOutput { value: mut pod, problems } =
        decode(&schema, value.into()).map_err(|error| parse_error(&error))?;
    let name = pod["metadata"]["name"].as_str().filter(|name| !name.is_empty());
    let name = name.ok_or("invalid pod: name is needed for the pod")?;
    let name = format!("{name}-{node}");
    apis::set_defaults("", "v1", "Pod", &mut pod);
    apis::prepare_for_create("", "Pod", &mut pod);
    apply_static_defaults(&mut pod, &name, file, node, now);

    let errors = apis::validate_create("", "Pod", &pod);
    if !errors.is_empty() {
        return Err(format!("invalid pod: {errors}"));
    }
    if let Some(reference) = apis::object_reference(&pod) {
        return Err(format!("static pods may not reference {reference}"));
    }

    let pod = serde_json::from_value(pod).map_err(|error| parse_error(&error))?;
    Ok(Manifest { pod, problems })
}

fn parse_error(cause: &dyn Display) -> String {
    format!("couldn't parse as pod({cause}), please check config file")
}

fn apply_static_defaults(pod: &mut Value, name: &str, file: &Path, node: &str, now: Timestamp) {
    let mut hash = Sha256::new();
    hash.update(format!("host:{node}file:{}", file.display()));
    hash.update(pod.to_string());
    let uid = hex::encode(&hash.finalize()[..16]);
    let metadata = &mut pod["metadata"];
    metadata["name"] = name.into();
    metadata["uid"] = uid.as_str().into();
    metadata["creationTimestamp"] = meta::time(now).into();
    if metadata["namespace"].as_str().unwrap_or_default().is_empty() {
        metadata["namespace"] = "default".into();
    }

    metadata["annotations"][CONFIG_HASH] = uid.into();
    metadata["annotations"][labels::CONFIG_SOURCE] = "file".into();
    metadata["annotations"][labels::CONFIG_SEEN] = now.to_string().into();
    let spec = &mut pod["spec"];
    spec["nodeName"] = node.into();

    // Tolerate all `NoExecute` taints, so that node problems do not evict the Pod.
    let toleration = json!({"operator": "Exists", "effect": "NoExecute"});
    match spec["tolerations"].as_array_mut() {
        Some(tolerations) if tolerations.contains(&toleration) => {}
        Some(tolerations) => tolerations.push(toleration),
        None => spec["tolerations"] = json!([toleration]),
    }
    pod["status"] = json!({"phase": "Pending"});
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::traits::PodExt;

    fn parse(text: &str) -> Result<Manifest, String> {
        read(text.as_bytes(), Path::new("/manifests/a.yaml"), "node-1", Timestamp::UNIX_EPOCH)
    }

    const POD: &str =
        "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: app:1}]}}";

    #[test]
    fn manifest_becomes_pod_bound_to_node() {
        let Manifest { pod, problems } = parse(POD).expect("a valid manifest");
        assert_eq!((pod.name(), pod.namespace(), problems.len()), ("web-node-1", "default", 0));
        assert!(pod.is_static() && pod.is_critical());
        let spec = pod.spec.as_ref().expect("is set");
        assert_eq!((spec.node_name.as_deref(), spec.restart_policy.as_deref()), (Some("node-1"), Some("Always")));
        assert_eq!(spec.tolerations.as_ref().expect("tolerations")[0].effect.as_deref(), Some("NoExecute"));
        let annotations = pod.metadata.annotations.as_ref().expect("is set");
        assert_eq!(annotations[CONFIG_HASH], pod.uid());
        let again = parse(POD).expect("a valid manifest").pod;
        let other = parse(&POD.replace("app:1", "app:2")).expect("a valid manifest").pod;
        assert!(again.uid() == pod.uid() && other.uid() != pod.uid(), "the UID changes with the content");
    }

    #[test]
    fn invalid_manifests_are_reported() {
        let error_of = |text: &str| parse(text).expect_err("an invalid manifest");
        assert!(error_of("a: [").starts_with("couldn't parse as pod("));
        assert!(error_of(&POD.replace("kind: Pod", "kind: Deployment")).contains("kind \"Deployment\""));
        assert_eq!(error_of(&POD.replace("name: web", "labels: {}")), "invalid pod: name is needed for the pod");
        let cause = error_of(&POD.replace("name: c,", "name: C_,"));
        assert!(cause.starts_with("invalid pod: spec.containers[0].name: Invalid value"), "{cause}");
        let cause = error_of(&POD.replace("spec: {", "spec: {volumes: [{name: v, secret: {secretName: s}}], "));
        assert_eq!(cause, "static pods may not reference secrets");
        let problems =
            parse(&POD.replace("spec: {", "spec: {contaners: [], ")).expect("unknown fields are not fatal").problems;
        assert_eq!(problems, ["unknown field \"spec.contaners\""]);
    }
}
