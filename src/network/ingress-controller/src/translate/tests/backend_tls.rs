//! BackendTLSPolicies.

use ingress_config::{BackendProtocol, BackendTls, BackendTrust, Protocol, ServiceBackend};

use super::{
    route::{cluster_with_gateway, with_rules},
    *,
};

const KIND: &str = "BackendTLSPolicy";
const CA: &str = "caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]";
const VALID: [&str; 2] = ["Accepted=True/Accepted", "ResolvedRefs=True/ResolvedRefs"];

/// A cluster with the ConfigMap `a/ca`, and a route to the ports `first` and `second` of the Service `a/secure`.
fn cluster_with_route() -> Cluster {
    let mut cluster = cluster_with_gateway();
    cluster.config_map("a/ca", &[("ca.crt", &KEY_PAIRS[0].0)]);
    cluster.add("Service", "a/secure", "{ports: [{name: first, port: 1}, {name: second, port: 2, appProtocol: h2c}]}");
    let rules = "[{backendRefs: [{name: secure, port: 1}, {name: secure, port: 2}]}]";
    cluster.add("HTTPRoute", "a/web", &with_rules(rules));
    cluster
}

/// Adds the policy `a/NAME` for the Service `secure`, with the hostname `NAME.test`.
fn add_policy<'a>(cluster: &'a mut Cluster, name: &str, target: &str, validation: &str) -> &'a mut Value {
    let spec = format!(
        "{{targetRefs: [{{group: '', kind: Service, name: secure, {target}}}],
          validation: {{hostname: {name}.test, {validation}}}}}"
    );
    cluster.add(KIND, &format!("a/{name}"), &spec)
}

fn services(output: &Translation) -> Vec<Option<ServiceBackend>> {
    output.virtual_hosts[0].routes[0].backends.iter().map(|backend| backend.service.clone()).collect()
}

fn settings(output: &Translation) -> Vec<Option<BackendTls>> {
    services(output).into_iter().map(|service| service.unwrap().tls.map(|tls| *tls)).collect()
}

fn policy_conditions(cluster: &mut Cluster, name: &str) -> Vec<String> {
    conditions(&cluster.get(KIND, &format!("a/{name}"))["status"]["ancestors"][0])
}

#[test]
fn policy_turns_on_verified_tls_and_keeps_the_http_version() {
    let mut cluster = cluster_with_route();
    let names = "subjectAltNames: [{type: Hostname, hostname: y.test}, {type: URI, uri: 'spiffe://x/y'}]";
    add_policy(&mut cluster, "tls", "", &format!("{CA}, {names}"));

    let output = cluster.reconcile();

    let expected = BackendTls {
        server_name: Some("tls.test".into()),
        trust: Some(BackendTrust::Bundle(KEY_PAIRS[0].0.clone())),
        subject_alt_names: vec!["y.test".into(), "spiffe://x/y".into()],
        client_certificate: None,
    };
    assert_eq!(settings(&output), [Some(expected.clone()), Some(expected)]);
    let protocols: Vec<_> = services(&output).into_iter().flatten().map(|service| service.protocol).collect();
    assert_eq!(protocols, [BackendProtocol::Https, BackendProtocol::H2]);
    assert_eq!(policy_conditions(&mut cluster, "tls"), VALID);
    assert_eq!(output.referenced.config_maps, [key("a/ca")].into());
}

#[test]
fn policy_for_a_port_wins_and_then_the_oldest() {
    let mut cluster = cluster_with_route();
    add_policy(&mut cluster, "older", "", CA);
    add_policy(&mut cluster, "newer", "", CA);
    add_policy(&mut cluster, "port", "sectionName: second", "wellKnownCACertificates: System");
    add_policy(&mut cluster, "typo", "sectionName: third", CA);

    let settings = settings(&cluster.reconcile());

    let names: Vec<_> = settings.iter().flatten().flat_map(|tls| &tls.server_name).collect();
    assert_eq!(names, ["older.test", "port.test"]);
    assert_eq!(settings[1].as_ref().unwrap().trust, Some(BackendTrust::System));
    assert_eq!(
        ["older", "newer", "port", "typo"].map(|name| policy_conditions(&mut cluster, name).remove(0)),
        [VALID[0], "Accepted=False/Conflicted", VALID[0], "Accepted=False/TargetNotFound"]
    );
}

#[test]
fn invalid_policy_fails_closed() {
    let reference = |kind: &str, name: &str| format!("caCertificateRefs: [{{group: '', kind: {kind}, name: {name}}}]");
    let no_ca = ["Accepted=False/NoValidCACertificate", "ResolvedRefs=False/InvalidCACertificateRef"];
    let invalid = ["Accepted=False/Invalid", VALID[1]];
    for (validation, expected) in [
        (reference("ConfigMap", "missing"), no_ca),
        (reference("ConfigMap", "empty"), no_ca),
        (reference("Secret", "text"), no_ca),
        (reference("Bundle", "ca"), [no_ca[0], "ResolvedRefs=False/InvalidKind"]),
        ("wellKnownCACertificates: x.test/own".to_owned(), invalid),
        (format!("{CA}, pins: []"), invalid),
        (format!("{CA}, subjectAltNames: [{{type: IP}}]"), invalid),
    ] {
        let mut cluster = cluster_with_route();
        cluster.config_map("a/empty", &[]);
        cluster.opaque_secret("a/text", &[("ca.crt", "text")]);
        add_policy(&mut cluster, "tls", "", &validation);
        add_policy(&mut cluster, "valid", "", CA);

        assert_eq!(services(&cluster.reconcile()), [None, None], "{validation}");
        assert_eq!(policy_conditions(&mut cluster, "tls"), expected, "{validation}");
        assert_eq!(cluster.route_conditions("a/web")[1], "ResolvedRefs=False/InvalidBackendTLSPolicy");
    }
}

#[test]
fn only_the_certificates_of_valid_references_are_trusted() {
    let mut cluster = cluster_with_route();
    let (certificate, private_key) = &KEY_PAIRS[1];
    cluster.opaque_secret("a/ca", &[("ca.crt", &format!("{private_key}{certificate}"))]);
    let references = "[{kind: ConfigMap, name: ca}, {kind: ConfigMap, name: missing}, {kind: Secret, name: ca}]";
    add_policy(&mut cluster, "tls", "", &format!("caCertificateRefs: {references}"));

    let trust = settings(&cluster.reconcile()).remove(0).unwrap().trust;

    assert_eq!(trust, Some(BackendTrust::Bundle(format!("{}{certificate}", KEY_PAIRS[0].0))));
    assert_eq!(policy_conditions(&mut cluster, "tls"), [VALID[0], "ResolvedRefs=False/InvalidCACertificateRef"]);
}

#[test]
fn v1alpha2_field_names_are_read() {
    let mut cluster = cluster_with_route();
    let spec =
        "{targetRef: {group: '', kind: Service, name: secure}, tls: {hostname: x.test, wellKnownCACerts: System}}";
    cluster.add(KIND, "a/tls", spec);

    assert_eq!(settings(&cluster.reconcile()).remove(0).unwrap().trust, Some(BackendTrust::System));
}

#[test]
fn unused_policy_loses_only_this_controllers_status() {
    let mut cluster = cluster_with_route();
    let foreign = yaml("{controllerName: a.test/b, ancestorRef: {name: theirs}, conditions: [{type: Accepted}]}");
    add_policy(&mut cluster, "tls", "", CA)["status"] = json!({"ancestors": [foreign]});

    cluster.reconcile();
    let ancestors = &cluster.get(KIND, "a/tls")["status"]["ancestors"];
    assert_eq!(ancestors[0], foreign);
    assert_eq!(
        ancestors[1]["ancestorRef"],
        yaml("{group: gateway.networking.k8s.io, kind: Gateway, namespace: a, name: gw}")
    );

    cluster.remove("HTTPRoute", "a/web");
    assert!(cluster.reconcile().referenced.config_maps.is_empty());
    assert_eq!(cluster.get(KIND, "a/tls")["status"]["ancestors"], json!([foreign]));
}

#[test]
fn policy_applies_to_mirrors() {
    let mut cluster = cluster_with_route();
    add_policy(&mut cluster, "tls", "", CA);
    cluster.get("HTTPRoute", "a/web")["spec"]["rules"][0]["filters"] =
        yaml("[{type: RequestMirror, requestMirror: {backendRef: {name: secure, port: 1}}}]");

    let output = cluster.reconcile();

    assert_eq!(output.virtual_hosts[0].routes[0].mirrors[0].service.protocol, BackendProtocol::Https);
}

#[test]
fn stream_is_encrypted_again_only_after_termination() {
    let mut cluster = cluster_with_route();
    add_policy(&mut cluster, "tls", "", CA);
    cluster.secret("a/cert", 0);
    cluster.gateway(
        "a/gw",
        "[{name: terminate, port: 1, protocol: TLS, tls: {mode: Terminate, certificateRefs: [{name: cert}]}},
          {name: passthrough, port: 2, protocol: TLS, tls: {mode: Passthrough}}, {name: tcp, port: 3, protocol: TCP}]",
    );
    for kind in ["TLSRoute", "TCPRoute"] {
        cluster.add(kind, "a/stream", &with_rules("[{backendRefs: [{name: secure, port: 1}]}]"));
    }

    let output = cluster.reconcile();

    let has_tls = |protocol| {
        let host = output.virtual_hosts.iter().find(|host| host.protocol == protocol).unwrap();
        host.routes[0].backends[0].service.as_ref().unwrap().tls.is_some()
    };
    assert_eq!([Protocol::Tls, Protocol::TlsPassthrough, Protocol::Tcp].map(has_tls), [true, false, false]);
}

#[test]
fn invalid_policy_does_not_concern_a_passthrough_route() {
    let mut cluster = cluster_with_route();
    add_policy(&mut cluster, "tls", "", "caCertificateRefs: [{kind: ConfigMap, name: missing}]");
    cluster.gateway("a/gw", "[{name: tls, port: 443, protocol: TLS, tls: {mode: Passthrough}}]");
    cluster.add("TLSRoute", "a/stream", &with_rules("[{backendRefs: [{name: secure, port: 1}]}]"));

    assert_eq!(cluster.reconcile().get("https://x/"), "a/secure");
    assert_eq!(conditions(&cluster.get("TLSRoute", "a/stream")["status"]["parents"][0]), VALID);
    assert_eq!(policy_conditions(&mut cluster, "tls"), NONE);
}
