//! The built-in Gateway API implementation, as a client outside the cluster sees it.

use std::fs;

use serde_json::{Value, json};
use test_support::tool;

use super::lab::{Lab, items};
use crate::admin::CRD_HAS_STATUS;

const IMAGE: &str = "coracle.local/probe-http:v1";
const GROUP: &str = "gateway.networking.k8s.io";
/// The kind, plural, version and scope of each CRD.
const CRDS: [(&str, &str, &str, &str); 5] = [
    ("GatewayClass", "gatewayclasses", "v1", "Cluster"),
    ("Gateway", "gateways", "v1", "Namespaced"),
    ("HTTPRoute", "httproutes", "v1", "Namespaced"),
    ("TCPRoute", "tcproutes", "v1", "Namespaced"),
    ("ReferenceGrant", "referencegrants", "v1beta1", "Namespaced"),
];

const GATEWAY: &str = "
listeners:
- {name: http, port: 80, protocol: HTTP, hostname: '*.test'}
- {name: https, port: 443, protocol: HTTPS, hostname: web.test, tls: {certificateRefs: [{name: tls}]}}";

const ROUTE: &str = "
parentRefs: [{name: gateway}]
hostnames: [web.test]
rules:
- backendRefs: [{name: blue, port: 80}]
- matches:
  - headers: [{name: X-Canary, value: 'yes'}]
  - queryParams: [{type: RegularExpression, name: canary, value: '[0-9]+'}]
  - method: PUT
  backendRefs:
  - name: green
    port: 80
    filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: X-Backend, value: green}]}}]
- matches: [{path: {type: Exact, value: /split}}]
  filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /env/NAME}}}]
  backendRefs:
  - {name: blue, port: 80, weight: 3}
  - {name: green, port: 80}
  - {name: missing, port: 80, weight: 0}
- matches: [{path: {value: /filtered}}]
  filters:
  - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}
  - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-Set, value: new}], remove: [X-Secret]}}
  - {type: ResponseHeaderModifier, responseHeaderModifier: {add: [{name: X-Added, value: here}]}}
  backendRefs: [{name: blue, port: 80}]
- matches: [{path: {value: /old}}]
  filters:
  - type: RequestRedirect
    requestRedirect: {scheme: https, statusCode: 301, path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}
- matches: [{path: {value: /sleep}}]
  timeouts: {request: 100ms}
  backendRefs: [{name: blue, port: 80}]
- matches: [{path: {value: /invalid}}]
  backendRefs: [{name: blue, port: 80, filters: [{type: URLRewrite, urlRewrite: {hostname: other.test}}]}]";

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn gateway_api_routes_requests_while_its_crds_are_installed() {
    let Some(mut lab) = Lab::up(1, &[]) else { return };
    lab.import("probe-http.wasm", IMAGE);
    lab.kubectl(&["create", "namespace", "other"]);
    lab.poll(|| expect(lab.kubectl(&["get", "serviceaccounts", "-n", "other", "-o", "name"]), "default"));
    for (namespace, name) in [("default", "blue"), ("default", "green"), ("other", "remote")] {
        deploy(&lab, namespace, name);
    }

    class_appears_with_the_crds(&lab);
    assert!(!lab.kubectl(&["get", "namespaces"]).contains("coracle-system"));
    apply(&lab, "Gateway", "default/gateway", &format!("gatewayClassName: coracle{GATEWAY}"));
    apply(&lab, "HTTPRoute", "default/web", ROUTE);

    requests_follow_matches_and_weights(&lab);
    filters_and_timeouts_apply(&lab);
    listener_waits_for_its_secret(&lab);
    reference_grant_is_granted_and_revoked(&lab);
    access_policy_closes_its_route(&lab);
    newer_objects_lose_conflicts(&lab);
    restart_writes_no_virtual_host(&mut lab);
    hostless_gateways_share_a_port(&lab);
    tcp_route_carries_mqtt(&lab);
    client_of_a_tcp_route_cannot_claim_https(&lab);
    removing_a_crd_withdraws_its_objects(&lab);
    disabling_the_controller_withdraws_everything(&mut lab);
}

fn deploy(lab: &Lab, namespace: &str, name: &str) {
    let metadata = json!({"namespace": namespace, "name": name, "labels": {"app": name}});
    let container = json!({"name": "app", "image": IMAGE, "env": [{"name": "NAME", "value": name}]});
    let service = json!({"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
    let objects = json!([
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]);
    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
}

/// Applies a Gateway API object named `namespace/name`, whose spec is given in YAML.
pub fn apply(lab: &Lab, kind: &str, name: &str, spec: &str) {
    let (_, _, version, _) = CRDS.iter().find(|crd| crd.0 == kind).expect("a known kind");
    let (namespace, name) = name.split_once('/').expect("a namespace");
    let metadata = json!({"namespace": namespace, "name": name});
    let spec = spec.replace('\n', "\n  ");
    lab.apply(&format!("apiVersion: {GROUP}/{version}\nkind: {kind}\nmetadata: {metadata}\nspec:\n  {spec}"));
}

/// The CRDs have no schemas, so the controller cannot rely on their defaults and validation.
pub fn class_appears_with_the_crds(lab: &Lab) {
    lab.wait_for("create", "ingressclass/coracle");
    let crds = CRDS.map(|(kind, plural, version, scope)| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version =
            json!({"name": version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
        })
    });
    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": crds}).to_string());
    lab.kubectl(&["wait", "--for", CRD_HAS_STATUS, "crds", "--all"]);
    lab.kubectl(&["wait", "--for=condition=Established", "crds", "--all"]);

    lab.wait_for("create", "gatewayclass/coracle");
    lab.wait_for("condition=Accepted", "gatewayclass/coracle");
}

fn requests_follow_matches_and_weights(lab: &Lab) {
    lab.wait_for("condition=Programmed", "gateway/gateway");
    assert_eq!(lab.field("gateway/gateway", ".status.addresses[*].value"), lab.node(0).ipv4.to_string());

    wait_for_response(lab, "http://web.test/env/NAME", "blue 200");
    wait_for_response(lab, "-H 'x-canary: yes' http://web.test/env/NAME", "green 200");
    for (arguments, expected) in [
        ("-H 'x-canary: no' http://web.test/env/NAME", "blue 200"),
        ("-i http://web.test/env/?canary=12", "X-Backend: green"),
        ("-X PUT http://web.test/env/NAME", "green 200"),
        ("http://unknown.test/env/NAME", " 404"),
    ] {
        assert_response(lab, arguments, &[expected]);
    }

    assert!(!assert_response(lab, "-i http://web.test/env/?canary=12a", &[" 200"]).contains("X-Backend"));

    // curl expands the range and does not send the fragment.
    let responses = curl(lab, "'http://web.test/split#[1-100]'").expect("responses");
    let blue = responses.matches("blue 200").count();
    let green = responses.matches("green 200").count();
    assert!(blue + green == 100 && (70..=80).contains(&blue), "{blue} blue, {green} green");
}

fn filters_and_timeouts_apply(lab: &Lab) {
    let filtered = "-i -H 'X-Set: old' -H 'X-Secret: 1' http://web.test/filtered/headers";
    let response = assert_response(lab, filtered, &["X-Added: here", "x-set: new"]);
    assert!(!response.contains("x-secret") && !response.contains("x-set: old"), "{response}");

    assert_response(lab, "-i http://web.test/old/page?a=b", &["Location: https://web.test/new/page?a=b", " 301"]);
    assert_response(lab, "http://web.test/sleep/5000", &[" 504"]);

    assert_response(lab, "http://web.test/invalid", &[" 500"]);
    wait_for_condition(lab, "httproute/web", "parents[0]", "PartiallyInvalid", "True UnsupportedValue");
    wait_for_condition(lab, "httproute/web", "parents[0]", "ResolvedRefs", "False BackendNotFound");
}

fn listener_waits_for_its_secret(lab: &Lab) {
    wait_for_condition(lab, "gateway/gateway", "listeners[1]", "ResolvedRefs", "False InvalidCertificateRef");

    let generated = rcgen::generate_simple_self_signed(["web.test".to_owned()]).expect("a certificate");
    let data = json!({"tls.crt": generated.cert.pem(), "tls.key": generated.signing_key.serialize_pem()});
    lab.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "stringData": data}).to_string(),
    );
    let ca = lab.dir().join("ca.pem");
    fs::write(&ca, generated.cert.pem()).expect("write certificate");

    wait_for_condition(lab, "gateway/gateway", "listeners[1]", "Programmed", "True Programmed");
    assert_response(lab, &format!("--cacert {} https://web.test/env/NAME", ca.display()), &["blue 200"]);
}

fn reference_grant_is_granted_and_revoked(lab: &Lab) {
    let expect_state = |condition: &str, response: &str| {
        wait_for_condition(lab, "httproute/remote", "parents[0]", "ResolvedRefs", condition);
        wait_for_response(lab, "http://remote.test/env/NAME", response);
    };

    let rules = "[{backendRefs: [{namespace: other, name: remote, port: 80}]}]";
    let route = format!("{{parentRefs: [{{name: gateway}}], hostnames: [remote.test], rules: {rules}}}");
    apply(lab, "HTTPRoute", "default/remote", &route);
    expect_state("False RefNotPermitted", " 500");

    let from = format!("from: [{{group: {GROUP}, kind: HTTPRoute, namespace: default}}]");
    apply(lab, "ReferenceGrant", "other/grant", &format!("{from}\nto: [{{group: '', kind: Service}}]"));
    expect_state("True ResolvedRefs", "remote 200");

    lab.kubectl(&["delete", "referencegrant", "grant", "-n", "other"]);
    expect_state("False RefNotPermitted", " 500");
}

/// The names sort after the older objects', because creation times can be equal.
fn access_policy_closes_its_route(lab: &Lab) {
    let group = "gateway.envoyproxy.io";
    let name = format!("securitypolicies.{group}");
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let spec = json!({
        "group": group, "scope": "Namespaced", "names": {"kind": "SecurityPolicy", "plural": "securitypolicies"},
        "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
    });
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name}, "spec": spec});
    lab.apply(&crd.to_string());
    lab.wait_for(CRD_HAS_STATUS, &format!("crd/{name}"));
    lab.wait_for("condition=Established", &format!("crd/{name}"));

    let spec = json!({"targetRefs": [{"group": GROUP, "kind": "HTTPRoute", "name": "web"}], "basicAuth": {}});
    let policy = json!({"apiVersion": format!("{group}/v1alpha1"), "kind": "SecurityPolicy", "metadata": {"name": "login"}, "spec": spec});
    lab.apply(&policy.to_string());
    wait_for_response(lab, "http://web.test/env/NAME", "500");
    lab.poll(|| expect(lab.kubectl(&["events"]), "SecurityPolicy default/login can restrict access"));

    lab.kubectl(&["delete", "crd", &name]);
    wait_for_response(lab, "http://web.test/env/NAME", "blue 200");
}

fn newer_objects_lose_conflicts(lab: &Lab) {
    apply(lab, "Gateway", "other/second", &format!("gatewayClassName: coracle{GATEWAY}"));
    lab.poll(|| expect(lab.get(&["gateway", "second", "-n", "other"])["status"].to_string(), "HostnameConflict"));
    lab.kubectl(&["delete", "gateway", "second", "-n", "other"]);

    lab.kubectl(&["create", "ingress", "web", "-n", "other", "--rule=web.test/env*=remote:80"]);
    lab.poll(|| {
        expect(lab.kubectl(&["events", "-n", "other"]), "web.test on port 80 belongs to Gateway default/gateway")
    });
    assert_response(lab, "http://web.test/env/NAME", &["blue 200"]);
}

/// A controller that acted before all watches had synced would withdraw routes or certificates for a moment.
fn restart_writes_no_virtual_host(lab: &mut Lab) {
    let before = virtual_host_versions(lab);

    lab.stop_node(0);
    lab.start_node(0);
    lab.kubectl(&["patch", "gatewayclass", "coracle", "--type=merge", "-p", r#"{"spec": {"description": "new"}}"#]);
    lab.wait_for("jsonpath={.status.conditions[0].observedGeneration}=2", "gatewayclass/coracle");

    assert_eq!((before.len(), virtual_host_versions(lab)), (4, before.clone()));
}

fn virtual_host_versions(lab: &Lab) -> Vec<Value> {
    let secrets = lab.get(&["secrets", "-n", "coracle-system"]);
    items(&secrets).iter().map(|secret| secret["metadata"]["resourceVersion"].clone()).collect()
}

/// The names are in the order of creation, because creation times can be equal.
fn hostless_gateways_share_a_port(lab: &Lab) {
    for (name, backend) in [("first", "blue"), ("second", "green")] {
        let qualified = format!("default/{name}");
        apply(
            lab,
            "Gateway",
            &qualified,
            "gatewayClassName: coracle\nlisteners: [{name: http, port: 80, protocol: HTTP}]",
        );
        let route =
            format!("parentRefs: [{{name: {name}}}]\nrules: [{{backendRefs: [{{name: {backend}, port: 80}}]}}]");
        apply(lab, "HTTPRoute", &qualified, &route);
        apply(lab, "HTTPRoute", &format!("{qualified}-named"), &format!("{route}\nhostnames: [{name}.example]"));
        lab.wait_for("condition=Programmed", &format!("gateway/{name}"));
    }

    wait_for_response(lab, "http://unknown.example/env/NAME", "blue 200");
    wait_for_response(lab, "http://second.example/env/NAME", "green 200");

    let own_address = lab.field("gateway/second", ".status.addresses[0].value");
    assert_eq!(own_address, lab.cluster_ip("second-coracle").to_string());
    let request =
        format!("curl -sS --max-time 20 --noproxy '*' -H 'Host: first.example' http://{own_address}/env/NAME");
    lab.poll(|| expect(lab.node(0).try_sh(&request)?, "green"));

    lab.kubectl(&["delete", "gateway", "first"]);
    wait_for_response(lab, "http://unknown.example/env/NAME", "green 200");
    lab.wait_for("delete", "service/second-coracle");
}

/// The broker runs on the router, as a backend outside the cluster.
fn tcp_route_carries_mqtt(lab: &Lab) {
    let ip = lab.router.ipv4;
    let _broker = lab.start_broker(11883);

    let metadata = json!({"name": "broker", "labels": {"kubernetes.io/service-name": "broker"}});
    let objects = json!([
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 1883}]}},
        {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
         "ports": [{"port": 11883}], "endpoints": [{"addresses": [ip]}]},
    ]);
    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
    apply(
        lab,
        "Gateway",
        "default/mqtt",
        "gatewayClassName: coracle\nlisteners: [{name: mqtt, port: 1883, protocol: TCP}]",
    );
    apply(
        lab,
        "TCPRoute",
        "default/mqtt",
        "parentRefs: [{name: mqtt}]\nrules: [{backendRefs: [{name: broker, port: 1883}]}]",
    );

    let url = format!("mqtt://{}:1883/sensor", lab.node(0).ipv4);
    let [publish, subscribe] = ["mosquitto_pub", "mosquitto_sub"].map(tool);
    lab.poll(|| lab.client.try_sh(&format!("{publish:?} -L {url} -q 1 --retain -m 21.5")));
    assert_eq!(lab.client.sh(&format!("{subscribe:?} -L {url} -C 1 -W 20")), "21.5\n");
}

fn client_of_a_tcp_route_cannot_claim_https(lab: &Lab) {
    let image = "coracle.local/probe-streams:v1";
    lab.import("probe-streams.wasm", image);
    lab.kubectl(&["run", "url", "--image", image]);
    lab.kubectl(&["expose", "pod", "url", "--port=8080"]);
    apply(
        lab,
        "Gateway",
        "default/url",
        "gatewayClassName: coracle\nlisteners: [{name: url, port: 9080, protocol: TCP}]",
    );
    apply(
        lab,
        "TCPRoute",
        "default/url",
        "parentRefs: [{name: url}]\nrules: [{backendRefs: [{name: url, port: 8080}]}]",
    );

    let url = format!("http://{}:9080/", lab.node(0).ipv4);
    let curl = format!("curl -fsS --max-time 10 --noproxy '*' -H 'X-Forwarded-Proto: https' {url}");
    assert_eq!(lab.poll(|| lab.client.try_sh(&curl)).trim(), url);
}

fn removing_a_crd_withdraws_its_objects(lab: &Lab) {
    lab.kubectl(&["delete", "crd", &format!("gateways.{GROUP}"), &format!("gatewayclasses.{GROUP}")]);

    wait_for_response(lab, "http://web.test/env/NAME", "remote 200");
    lab.poll(|| expect(lab.field("httproute/web", ".status"), r#"{"parents":[]}"#));
}

fn disabling_the_controller_withdraws_everything(lab: &mut Lab) {
    let address = |lab: &Lab| lab.get(&["ingress", "web", "-n", "other"])["status"]["loadBalancer"]["ingress"].clone();
    lab.poll(|| expect(address(lab).to_string(), &lab.node(0).ipv4.to_string()));

    lab.stop_node(0);
    lab.node_flags.push("--ingress-controller=false".to_owned());
    lab.start_node(0);

    lab.poll(|| {
        let remaining = lab.kubectl(&["get", "secrets,ingressclasses", "-n", "coracle-system", "-o", "name"]);
        if remaining.is_empty() && address(lab).is_null() {
            Ok(())
        } else {
            Err(format!("{remaining}{}", address(lab)))
        }
    });
}

/// Sends requests from the client to the node. Each response's body is followed by a space and its status.
fn curl(lab: &Lab, arguments: &str) -> Result<String, String> {
    let options = format!("-sS --max-time 20 --noproxy '*' --connect-to ::{}: -w ' %{{http_code}}'", lab.node(0).ipv4);
    lab.client.try_sh(&format!("curl {options} {arguments}"))
}

pub(super) fn expect(text: String, part: &str) -> Result<(), String> {
    if text.contains(part) { Ok(()) } else { Err(format!("no {part:?} in {text:?}")) }
}

fn assert_response(lab: &Lab, arguments: &str, parts: &[&str]) -> String {
    let response = curl(lab, arguments).unwrap_or_else(|error| panic!("{error}{}", lab.last_logs()));
    assert!(parts.iter().all(|part| response.contains(part)), "{arguments}: expected {parts:?} in {response}");
    response
}

fn wait_for_response(lab: &Lab, arguments: &str, part: &str) {
    lab.poll(|| expect(curl(lab, arguments)?, part));
}

/// Waits until a condition in an `entry` of an object's status has the `expected` status and reason.
fn wait_for_condition(lab: &Lab, object: &str, entry: &str, condition: &str, expected: &str) {
    let path = format!(".status.{entry}.conditions[?(@.type=='{condition}')]['status','reason']");
    lab.poll(|| expect(lab.field(object, &path), expected));
}
