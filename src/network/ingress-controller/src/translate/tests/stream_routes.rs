//! TLSRoutes, TCPRoutes and UDPRoutes.

use ingress_config::{Backend, BackendProtocol, Protocol};

use super::{route::with_rules, *};

const KINDS: [(&str, Protocol); 3] =
    [("TLSRoute", Protocol::TlsPassthrough), ("TCPRoute", Protocol::Tcp), ("UDPRoute", Protocol::Udp)];

/// A cluster with a listener for each kind, and in each namespace the Service `broker` with a TCP and a UDP port 1883.
fn cluster_with_listeners() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.gateway(
        "a/gw",
        "[{name: tls, port: 8883, protocol: TLS, tls: {mode: Passthrough}},
          {name: tcp, port: 1883, protocol: TCP}, {name: udp, port: 1883, protocol: UDP}]",
    );
    for name in ["a/broker", "b/broker"] {
        cluster.add("Service", name, "{ports: [{port: 1883, appProtocol: mqtt}, {port: 1883, protocol: UDP}]}");
    }
    cluster
}

fn backends(output: &Translation, protocol: Protocol) -> Vec<&Backend> {
    let hosts = output.virtual_hosts.iter().filter(|host| host.protocol == protocol);
    hosts.flat_map(|host| &host.routes).flat_map(|route| &route.backends).collect()
}

fn parent_conditions(cluster: &mut Cluster, kind: &str, name: &str) -> Vec<String> {
    conditions(&cluster.get(kind, name)["status"]["parents"][0])
}

#[test]
fn invalid_backend_keeps_its_weight() {
    for (kind, protocol) in KINDS {
        for (backend, reason) in [
            ("name: missing", "BackendNotFound"),
            ("name: broker, kind: Bucket", "InvalidKind"),
            ("name: broker, namespace: b", "RefNotPermitted"),
        ] {
            let mut cluster = cluster_with_listeners();
            let rules =
                format!("[{{backendRefs: [{{{backend}, port: 1883, weight: 4}}, {{name: broker, port: 1883}}]}}]");
            cluster.add(kind, "a/mqtt", &with_rules(&rules));

            let output = cluster.reconcile();

            let describe =
                |backend: &Backend| (backend.weight, backend.service.as_ref().map(|service| service.protocol));
            let transport = if protocol == Protocol::Udp { BackendProtocol::Udp } else { BackendProtocol::Http };
            let actual: Vec<_> = backends(&output, protocol).into_iter().map(describe).collect();
            assert_eq!(actual, [(4, None), (1, Some(transport))], "{kind}");
            assert_eq!(
                parent_conditions(&mut cluster, kind, "a/mqtt"),
                ["Accepted=True/Accepted", &format!("ResolvedRefs=False/{reason}")]
            );
        }
    }
}

#[test]
fn reference_grant_admits_only_its_route_kind() {
    for (granted, _) in KINDS {
        let mut cluster = cluster_with_listeners();
        let from = format!("{{group: gateway.networking.k8s.io, kind: {granted}, namespace: a}}");
        cluster.add("ReferenceGrant", "b/grant", &format!("{{from: [{from}], to: [{{group: '', kind: Service}}]}}"));
        for (kind, _) in KINDS {
            cluster.add(kind, "a/mqtt", &with_rules("[{backendRefs: [{namespace: b, name: broker, port: 1883}]}]"));
        }

        let output = cluster.reconcile();

        for (kind, protocol) in KINDS {
            assert_eq!(backends(&output, protocol)[0].service.is_some(), kind == granted, "{kind}");
        }
    }
}

#[test]
fn udp_route_needs_a_udp_port() {
    let mut cluster = cluster_with_listeners();
    cluster.add("UDPRoute", "a/dns", &with_rules("[{backendRefs: [{name: one, port: 80}]}]"));

    cluster.reconcile();

    let condition = &cluster.get("UDPRoute", "a/dns")["status"]["parents"][0]["conditions"][1];
    assert_eq!(condition["message"], "Service a/one has no UDP port 80");
}

#[test]
fn oldest_route_gets_the_connections_and_both_are_accepted() {
    let mut cluster = cluster_with_listeners();
    cluster.add("TCPRoute", "a/older", &with_rules("[{backendRefs: [{name: one, port: 80}]}]"));
    cluster.add("TCPRoute", "a/newer", &with_rules("[{backendRefs: [{name: two, port: 80}]}]"));

    let output = cluster.reconcile();

    let services = backends(&output, Protocol::Tcp).into_iter().flat_map(|backend| &backend.service);
    assert_eq!(services.map(ToString::to_string).collect::<Vec<_>>(), ["a/one:80"]);
    assert_eq!(parent_conditions(&mut cluster, "TCPRoute", "a/newer")[0], "Accepted=True/Accepted");
}

#[test]
fn further_rules_are_reported() {
    let mut cluster = cluster_with_listeners();
    let rules = "[{backendRefs: [{name: one, port: 80}]}, {backendRefs: [{name: two, port: 80}]}]";
    cluster.add("TCPRoute", "a/mqtt", &with_rules(rules));

    assert_eq!(backends(&cluster.reconcile(), Protocol::Tcp).len(), 1);
    assert_eq!(parent_conditions(&mut cluster, "TCPRoute", "a/mqtt")[2], "PartiallyInvalid=True/UnsupportedValue");
}
