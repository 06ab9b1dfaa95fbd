//! References to Services, Secrets and ConfigMaps, and the selection of nodes.

use ingress_config::ServicePort;

use super::*;
use crate::{
    snapshot::MAX_DATA_BYTES,
    translate::references::{BackendError, CaSource},
};

#[test]
fn external_name_needs_the_setting_and_resolves_to_a_port_number() {
    let mut cluster = Cluster::new();
    cluster.add("Service", "a/api", "{type: ExternalName, externalName: x.test, ports: [{name: web, port: 8080}]}");
    let resolve = |cluster: &Cluster, port| {
        let backend = References::new(&cluster.snapshot()).service_backend(&key("a/api"), &port)?;
        assert_eq!(backend.external_name.as_deref(), Some("x.test"));
        Ok::<_, BackendError>(backend.port)
    };
    assert!(matches!(resolve(&cluster, ServicePort::Number(8080)), Err(BackendError::ExternalName(_))));

    cluster.settings.allows_external_names = true;

    assert_eq!(resolve(&cluster, ServicePort::Name("web".into())).unwrap(), ServicePort::Number(8080));
    assert_eq!(resolve(&cluster, ServicePort::Number(443)).unwrap(), ServicePort::Number(443));
    assert!(matches!(resolve(&cluster, ServicePort::Name("other".into())), Err(BackendError::NoPort(..))));
}

#[test]
fn oversized_data_is_not_used() {
    let mut cluster = Cluster::new();
    let padding = "x".repeat(MAX_DATA_BYTES);
    let data = [("ca.crt", KEY_PAIRS[0].0.as_str()), ("padding", &padding)];
    cluster.opaque_secret("a/large", &data);
    cluster.config_map("a/large", &data);
    let snapshot = cluster.snapshot();
    let references = References::new(&snapshot);

    assert!(references.secret(&key("a/large")).is_none());
    assert_eq!(
        references.ca_bundle(CaSource::ConfigMap, &key("a/large")).unwrap_err().to_string(),
        "failed to load the CA certificates in ConfigMap a/large: its data exceeds the limit of 262144 bytes"
    );
}

#[test]
fn only_valid_names_are_watched() {
    let snapshot = Snapshot::default();
    let references = References::new(&snapshot);

    for name in ["a/missing", "a/x,type=y", "../x"] {
        assert!(references.secret(&key(name)).is_none());
    }

    let mut output = Translation::default();
    references.take_dependencies().iter().for_each(|(_, dependency)| output.watch(dependency));
    assert_eq!(output.referenced.secrets, [key("a/missing")].into());
}

#[test]
fn debug_output_has_only_the_keys_of_a_secret() {
    let mut cluster = Cluster::new();
    cluster.opaque_secret("a/auth", &[("auth", "hunter2")]);

    assert_eq!(format!("{:?}", cluster.snapshot().secrets[&key("a/auth")]), r#"Ok({"auth"})"#);
}

#[test]
fn snapshot_has_only_the_selected_nodes() {
    let mut cluster = Cluster::new();
    cluster.node("edge", "10.0.0.2", "{}")["metadata"]["labels"] = json!({"role": "edge"});
    assert_eq!(cluster.snapshot().nodes.len(), 2);

    cluster.settings.node_selector = Some(serde_json::from_value(yaml("{matchLabels: {role: edge}}")).unwrap());

    assert_eq!(cluster.snapshot().nodes.keys().collect::<Vec<_>>(), [&key("edge")]);
}
