//! Parses and validates static Pod manifests.

use std::{io, path::Path};

use apimachinery::{
    field::ErrorList,
    meta,
    schema::{
        UnmarshalError, builtin,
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

/// An unusable manifest, with the upstream kubelet's message.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("couldn't parse as pod({0}), please check config file")]
    Parse(#[from] ParseError),
    #[error("invalid pod: name is needed for the pod")]
    NoName,
    #[error("invalid pod: {0}")]
    Invalid(ErrorList),
    #[error("static pods may not reference {0}")]
    Reference(&'static str),
}

/// The reason that a manifest does not decode as a Pod.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error(transparent)]
    Yaml(yaml::Error),
    #[error("expected apiVersion \"v1\" and kind \"Pod\", found apiVersion {version:?} and kind {kind:?}")]
    Kind { version: String, kind: String },
    #[error(transparent)]
    Schema(UnmarshalError),
    #[error(transparent)]
    Json(serde_json::Error),
}

/// Parses the contents of `file` into a static Pod for `node`.
pub fn read(text: &[u8], file: &Path, node: &str, now: Timestamp) -> Result<Manifest, ManifestError> {
    let value: Value = yaml::from_slice(text).map_err(ParseError::Yaml)?;
    let version = value["apiVersion"].as_str();
    let kind = value["kind"].as_str();
    if (version, kind) != (Some("v1"), Some("Pod")) {
        let version = version.unwrap_or_default().to_owned();
        let kind = kind.unwrap_or_default().to_owned();
        return Err(ParseError::Kind { version, kind }.into());
    }

    let schema = builtin::of("", "v1", "Pod").expect("pods are built in");
    let DecodeOutput { value: mut pod, problems } = decode(&schema, value.into()).map_err(ParseError::Schema)?;
    let name = pod["metadata"]["name"].as_str().filter(|name| !name.is_empty());
    let name = name.ok_or(ManifestError::NoName)?;
    let name = format!("{name}-{node}");
    apis::set_defaults("", "v1", "Pod", &mut pod);
    apis::prepare_for_create("", "Pod", &mut pod);
    apply_static_defaults(&mut pod, &name, file, node, now);

    let errors = apis::validate_create("", "Pod", &pod);
    if !errors.is_empty() {
        return Err(ManifestError::Invalid(errors));
    }
    if let Some(reference) = apis::object_reference(&pod) {
        return Err(ManifestError::Reference(reference));
    }

    let pod = serde_json::from_value(pod).map_err(ParseError::Json)?;
    Ok(Manifest { pod, problems })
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
    use kubelet_base::pod::PodExt;

    fn parse(text: &str) -> Result<Manifest, ManifestError> {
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
        let error_of = |text: &str| parse(text).expect_err("an invalid manifest").to_string();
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
