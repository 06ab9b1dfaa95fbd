//! Warns about access restrictions and settings that could be lost when the built-in proxy replaces another one.

use apimachinery::json::{array_field, str_field, strs_field};
use serde_json::Value;

use super::{
    network_policy,
    report::{Findings, Severity},
    routes::{GATEWAY_GROUP, NETWORKING_GROUP},
    site::{Object, Site},
};

/// The prefixes of the labels that controllers put on a Gateway's proxy.
const GATEWAY_LABELS: [&str; 5] = [
    "gateway.envoyproxy.io/",
    "gateway.istio.io/",
    "gateway.networking.k8s.io/gateway-",
    "io.cilium.gateway/",
    "istio.io/gateway-name",
];
const NAME_LABELS: [&str; 5] = ["app", "app.kubernetes.io/instance", "app.kubernetes.io/name", "istio", "k8s-app"];
const PROXY_NAMES: [&str; 7] = [
    "cilium-envoy",
    "envoy",
    "ingress-nginx",
    "ingressgateway",
    "istio-ingress",
    "istio-ingressgateway",
    "nginx-ingress",
];

pub fn check(site: &Site, is_traefik_replaced: bool, findings: &mut Findings) {
    for (group, kind) in ingress_controller::access_policy_kinds() {
        for policy in site.all(group, kind) {
            let message = "the routes that it covers are unrestricted while the policy is absent";
            let fix = "install its CRD and apply it before the routes, or keep its own controller";
            findings.add(Severity::Warning, &policy.id, "AccessPolicy", message, fix);
        }
    }

    check_ignored_settings(site, findings);

    let is_proxy_label = |key: &str, value: &str| {
        let is_traefik = value == "traefik" || key == "app.kubernetes.io/instance" && value.starts_with("traefik-");
        GATEWAY_LABELS.iter().any(|prefix| key.starts_with(prefix))
            || NAME_LABELS.contains(&key) && (PROXY_NAMES.contains(&value) || is_traefik && is_traefik_replaced)
    };
    for policy in site.all(NETWORKING_GROUP, "NetworkPolicy").filter(|policy| network_policy::is_for_ingress(policy)) {
        if selected_labels(site, policy).into_iter().any(|(key, value)| is_proxy_label(key, value)) {
            let message = "it selects the old proxy's Pods, and does not restrict who reaches the built-in proxy";
            let fix = "replace it with nginx.ingress.kubernetes.io/allowlist-source-range on Ingresses, \
                or a SecurityPolicy with clientCIDRs on a Gateway";
            findings.add(Severity::Warning, &policy.id, "ProxyNetworkPolicy", message, fix);
        }
    }
}

/// Reports the objects that configure another controller's Gateways.
fn check_ignored_settings(site: &Site, findings: &mut Findings) {
    let access_policies = ingress_controller::access_policy_kinds();
    for object in &site.objects {
        let spec = object.spec();
        let has_parameters = object.is(GATEWAY_GROUP, "GatewayClass") && spec["parametersRef"].is_object();
        if has_parameters || object.is("gateway.envoyproxy.io", "EnvoyProxy") {
            let message = "the built-in controller ignores these parameters, and serves a Gateway on the nodes' IPs";
            let fix = "if they set an IP, put it in the Gateway's spec.addresses";
            findings.add(Severity::Warning, &object.id, "IgnoredParameters", message, fix);
        }

        let targets = ["targetRefs", "targetSelectors"].into_iter().flat_map(|field| array_field(spec, field));
        let mut kinds = targets.chain([&spec["targetRef"]]).map(|target| str_field(target, "kind"));
        let is_policy = kinds.any(|kind| matches!(kind, "Gateway" | "ListenerSet") || kind.ends_with("Route"));
        if is_policy && !access_policies.iter().any(|(group, kind)| object.is(group, kind)) {
            let fix = "use the route's own fields, such as timeouts, or keep the policy's controller";
            findings.add(Severity::Warning, &object.id, "IgnoredPolicy", "the built-in controller ignores it", fix);
        }
    }
}

/// Returns the labels that a policy's `podSelector` requires, and those of the Pod templates that it selects.
fn selected_labels<'a>(site: &'a Site, policy: &'a Object) -> Vec<(&'a str, &'a str)> {
    let selector = &policy.spec()["podSelector"];
    let neighbors = site.objects.iter().filter(|object| object.id.namespace == policy.id.namespace);
    let templates = neighbors.filter_map(Object::pod_template);
    let selected = templates.filter(|template| network_policy::selects(selector, template));
    let maps = selected.map(|template| &template["metadata"]["labels"]).chain([&selector["matchLabels"]]);
    let pairs = maps.filter_map(Value::as_object).flatten();
    let mut labels: Vec<_> = pairs.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())).collect();

    for expression in array_field(selector, "matchExpressions") {
        let key = str_field(expression, "key");
        match str_field(expression, "operator") {
            "In" => labels.extend(strs_field(expression, "values").map(|value| (key, value))),
            "Exists" => labels.push((key, "")),
            _ => {}
        }
    }
    labels
}
