//! The protocols and TLS settings of listeners.

use ingress_config::{ClientValidationMode, Protocol};

use super::*;
use crate::settings::AcmeSettings;

const TLS: &str = "tls: {certificateRefs: [{name: tls}]}";
const RULES: &str = "rules: [{backendRefs: [{name: one, port: 80}]}]";

/// A Gateway with HTTPS on ports 443 and 8443, and the ConfigMap `a/ca`.
fn cluster_with_tls(settings: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.secret("a/tls", 0);
    cluster.config_map("a/ca", &[("ca.crt", &KEY_PAIRS[1].0)]);
    let listeners = [443, 8443].map(|port| format!("{{name: p{port}, port: {port}, protocol: HTTPS, {TLS}}}"));
    cluster.gateway("a/gw", &format!("[{}]", listeners.join(", ")))["spec"]["tls"] = yaml(settings);
    cluster.add("HTTPRoute", "a/web", &format!("{{parentRefs: [{{name: gw}}], hostnames: [x.test], {RULES}}}"));
    cluster
}

#[test]
fn compatible_protocols_share_a_port() {
    let mut cluster = Cluster::new();
    cluster.secret("a/tls", 0);
    cluster.gateway(
        "a/gw",
        &format!(
            "[{{name: https, port: 443, protocol: HTTPS, hostname: a.test, {TLS}}},
              {{name: terminate, port: 443, protocol: TLS, hostname: b.test, {TLS}}},
              {{name: pass, port: 443, protocol: TLS, hostname: c.test, tls: {{mode: Passthrough}}}},
              {{name: udp, port: 443, protocol: UDP}}, {{name: tcp, port: 53, protocol: TCP}}]"
        ),
    );

    let output = cluster.serve();

    let protocols: Vec<_> = output.virtual_hosts.iter().map(|it| it.protocol).collect();
    assert_eq!(protocols, [Protocol::Tcp, Protocol::Https, Protocol::Tls, Protocol::TlsPassthrough, Protocol::Udp]);
    for (index, kind) in ["HTTPRoute", "TLSRoute", "TLSRoute", "UDPRoute", "TCPRoute"].into_iter().enumerate() {
        assert_eq!(cluster.get("Gateway", "a/gw")["status"]["listeners"][index]["supportedKinds"][0]["kind"], kind);
        assert_eq!(cluster.gateway_conditions("a/gw", Some(index))[3], "Programmed=True/Programmed");
    }
}

#[test]
fn udp_listener_is_not_programmed_by_the_tcp_port_of_the_same_number() {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", "[{name: quic, port: 443, protocol: UDP}]");

    cluster.reconcile();

    assert_eq!(cluster.gateway_conditions("a/gw", Some(0))[3], "Programmed=False/Pending");
}

#[test]
fn hosts_of_one_https_listener_have_the_same_identifier() {
    let output = cluster_with_tls("{}").reconcile();

    let listener = |port, host| output.virtual_host(port, host).unwrap().listener.clone().unwrap();
    assert_eq!(listener(443, "x.test"), listener(443, "other"));
    assert_ne!(listener(443, "x.test"), listener(8443, "x.test"));
}

#[test]
fn port_overrides_the_default_client_validation() {
    let mut cluster = cluster_with_tls(
        "frontend:
           default: {validation: {caCertificateRefs: [{name: missing}, {name: ca}]}}
           perPort: [{port: 8443, tls: {validation: {caCertificateRefs: [{name: ca}], mode: AllowInsecureFallback}}}]",
    );

    let output = cluster.serve();

    let mode = |port| output.virtual_host(port, "x.test").unwrap().client_validation.as_ref().unwrap().mode;
    assert_eq!([443, 8443].map(mode), [ClientValidationMode::Required, ClientValidationMode::InsecureFallback]);
    assert_eq!(
        cluster.gateway_conditions("a/gw", Some(0))[2..],
        ["ResolvedRefs=False/InvalidCACertificateRef", "Programmed=True/Programmed"]
    );
    assert_eq!(cluster.gateway_conditions("a/gw", None)[2], "InsecureFrontendValidationMode=True/ConfigurationChanged");

    cluster.get("Gateway", "a/gw")["spec"]["tls"]["frontend"]["perPort"][0]["tls"] = json!({});
    assert_eq!(cluster.reconcile().virtual_host(8443, "x.test").unwrap().client_validation, None);
    assert_eq!(cluster.gateway_conditions("a/gw", None).len(), 2);
}

#[test]
fn listener_without_a_valid_ca_is_not_served() {
    for (reference, reason) in [
        ("{name: missing}", "InvalidCACertificateRef"),
        ("{name: text}", "InvalidCACertificateRef"),
        ("{name: ca, kind: Service}", "InvalidCACertificateKind"),
        ("{name: ca, namespace: b}", "RefNotPermitted"),
    ] {
        let settings = format!("frontend: {{default: {{validation: {{caCertificateRefs: [{reference}]}}}}}}");
        let mut cluster = cluster_with_tls(&settings);
        cluster.config_map("a/text", &[("ca.crt", "text")]);

        assert!(cluster.reconcile().virtual_hosts.is_empty(), "{reference}");
        let conditions = cluster.gateway_conditions("a/gw", Some(0));
        assert_eq!(conditions[0], "Accepted=False/NoValidCACertificate");
        assert_eq!(conditions[2..], [&format!("ResolvedRefs=False/{reason}"), "Programmed=False/Invalid"]);
    }
}

#[test]
fn host_of_a_listener_without_a_valid_ca_does_not_fall_to_another_gateway() {
    let mut cluster = cluster_with_tls("frontend: {default: {validation: {caCertificateRefs: [{name: missing}]}}}");
    cluster.gateway("a/open", &format!("[{{name: tls, port: 443, protocol: HTTPS, {TLS}}}]"))["metadata"]["creationTimestamp"] =
        json!(Timestamp::UNIX_EPOCH);
    cluster.add("HTTPRoute", "a/open", &format!("{{parentRefs: [{{name: open}}], {RULES}}}"));

    let output = cluster.reconcile();

    assert_eq!([output.get("https://x.test/"), output.get("https://y.test/")], ["404", "a/one"]);
}

#[test]
fn backend_certificate_goes_only_to_backends_with_tls() {
    let mut cluster = cluster_with_tls("backend: {clientCertificateRef: {name: tls}}");
    let has_certificate = |cluster: &mut Cluster| {
        let output = cluster.reconcile();
        let service = output.virtual_host(443, "x.test").unwrap().routes[0].backends[0].service.as_ref().unwrap();
        service.tls.as_ref().is_some_and(|tls| tls.client_certificate.is_some())
    };
    assert!(!has_certificate(&mut cluster));

    cluster.get("Service", "a/one")["spec"]["ports"][0]["appProtocol"] = "https".into();
    assert!(has_certificate(&mut cluster));
    assert_eq!(cluster.gateway_conditions("a/gw", None)[2], "ResolvedRefs=True/ResolvedRefs");

    cluster.get("Gateway", "a/gw")["spec"]["tls"]["backend"]["clientCertificateRef"]["name"] = "missing".into();
    assert!(!has_certificate(&mut cluster));
    assert_eq!(cluster.gateway_conditions("a/gw", None)[2], "ResolvedRefs=False/InvalidClientCertificateRef");
}

#[test]
fn https_listener_without_references_requests_certificates_for_its_namespaces_hosts() {
    let mut cluster = Cluster::new();
    cluster.settings.acme = Some(AcmeSettings { directory: "https://ca.test".into(), contact: None, ca_file: None });
    cluster.ingress("b/web", &[("taken.test", "/", "one")]);
    cluster.gateway(
        "a/gw",
        "[{name: named, port: 8443, protocol: HTTPS, hostname: x.test}, {name: any, port: 8443, protocol: HTTPS}]",
    );
    let hostnames = "[y.test, taken.test, '*.z.test']";
    cluster.add("HTTPRoute", "a/web", &format!("{{parentRefs: [{{name: gw}}], hostnames: {hostnames}, {RULES}}}"));

    let output = cluster.reconcile();

    let requests = output.certificate_requests.keys().filter(|subject| subject.namespace == "a");
    assert_eq!(requests.map(|subject| subject.host.as_str()).collect::<Vec<_>>(), ["x.test", "y.test"]);
    assert_eq!(output.virtual_host(8443, "x.test"), None);
    assert_eq!(cluster.gateway_conditions("a/gw", None), ["Accepted=True/Accepted", "Programmed=False/Pending"]);
}
