//! Detects references from a Pod to other API objects, which static and mirror Pods must not have.

use serde_json::Value;

use crate::json::{field, list, non_null, text};

/// Returns the resource name of the first API object that a Pod refers to, or `None` if there is none.
pub fn object_reference(pod: &Value) -> Option<&'static str> {
    let spec = field(pod, "spec");
    if !text(spec, "serviceAccountName").is_empty() {
        return Some("serviceaccounts");
    }

    let containers =
        || ["initContainers", "containers", "ephemeralContainers"].iter().flat_map(|name| list(spec, name));
    let env_refers_to = |reference: &str| {
        containers().any(|container| {
            let has_key_ref =
                |variable: &Value| non_null(field(variable, "valueFrom"), &format!("{reference}KeyRef")).is_some();
            let has_source_ref = |source: &Value| non_null(source, &format!("{reference}Ref")).is_some();
            list(container, "env").iter().any(has_key_ref) || list(container, "envFrom").iter().any(has_source_ref)
        })
    };

    // The order matches kube-apiserver: Secrets and ConfigMaps, from any source, come before other volume references.
    let volumes = list(spec, "volumes");
    let sources = || volumes.iter().flat_map(|volume| list(field(volume, "projected"), "sources"));
    let any = |name: &str| volumes.iter().any(|volume| non_null(volume, name).is_some());
    let projected = |name: &str| sources().any(|source| non_null(source, name).is_some());
    let has_plugin_secret = |volume: &Value| {
        let fields = volume.as_object().into_iter().flatten().map(|(_, plugin)| plugin);
        let names = ["secretRef", "nodePublishSecretRef"];
        fields.clone().any(|plugin| names.iter().any(|name| non_null(plugin, name).is_some()))
    };

    let has_secrets = !list(spec, "imagePullSecrets").is_empty()
        || env_refers_to("secret")
        || any("secret")
        || any("azureFile")
        || projected("secret")
        || volumes.iter().any(has_plugin_secret);

    let references = [
        (has_secrets, "secrets"),
        (env_refers_to("configMap") || any("configMap") || projected("configMap"), "configmaps"),
        (!list(spec, "resourceClaims").is_empty(), "resourceclaims"),
        (any("csi"), "csidrivers (via CSI volumes)"),
        (any("glusterfs"), "endpoints (via glusterFS volumes)"),
        (any("persistentVolumeClaim"), "persistentvolumeclaims"),
        (any("ephemeral"), "persistentvolumeclaims (via ephemeral volumes)"),
        (projected("serviceAccountToken"), "serviceaccounts (via projected volumes)"),
        (projected("clusterTrustBundle"), "clustertrustbundles"),
        (projected("podCertificate"), "podcertificates"),
    ];
    references.into_iter().find_map(|(is_referenced, resource)| is_referenced.then_some(resource))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn first_api_reference_is_reported() {
        let first_reference = |spec: Value| object_reference(&json!({"spec": spec})).unwrap_or_default();
        let volume =
            |volume: Value| first_reference(json!({"volumes": [{"name": "fine", "hostPath": {"path": "/"}}, volume]}));
        let variable = json!({"name": "v", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "k"}}});
        assert_eq!(
            first_reference(json!({"containers": [{"env": [variable, {"name": "w", "value": "1"}]}]})),
            "configmaps"
        );

        assert_eq!(
            first_reference(json!({"initContainers": [{"envFrom": [{"secretRef": {"name": "s"}}]}]})),
            "secrets"
        );
        assert_eq!(
            first_reference(json!({"serviceAccountName": "a", "imagePullSecrets": [{"name": "s"}]})),
            "serviceaccounts"
        );
        assert_eq!(volume(json!({"persistentVolumeClaim": {"claimName": "c"}})), "persistentvolumeclaims");

        let token = json!({"projected": {"sources": [{"downwardAPI": {}}, {"serviceAccountToken": {"path": "t"}}]}});
        assert_eq!(volume(token), "serviceaccounts (via projected volumes)");
        assert_eq!(volume(json!({"downwardAPI": {}})), "");
    }
}
