//! Strategies for watch events. Their values come from small pools, so that Services often compete for addresses, and include
//! values that the API server would reject.

use std::sync::Arc;

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::runtime::watcher::Event;
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
};
use serde_json::{Value, json};

use super::objects::{self, NODE};

pub const NODE_IP: &str = "192.168.10.1";
pub const ZONE: &str = "east";

const NAMES: &[&str] = &["a", "b", "c", "kubernetes"];
const CLUSTER_IPS: &[&[&str]] =
    &[&["10.96.0.2"], &["10.96.0.3"], &["10.96.0.4", "fd00:96::4"], &["fd00:96::5"], &["None"]];
const VIRTUAL_IPS: &[&str] = &["192.0.2.1", "2001:db8::1", NODE_IP, "10.96.0.2", "0.0.0.0", "127.0.0.1", "invalid"];
const RANGES: &[&str] = &["0.0.0.0/0", "192.168.0.0/16", "192.168.10.7/24", "fd00::/8", "invalid"];
const ENDPOINT_IPS: &[&str] = &[
    "10.32.0.5",
    "10.32.0.6",
    "10.32.0.7",
    "10.32.1.5",
    "10.32.1.6",
    "fd00:32::5",
    "fd00:32::6",
    "127.0.0.1",
    "127.64.0.2",
    "169.254.1.1",
    "::ffff:127.0.0.1",
    "example.com",
];

#[derive(Debug, Clone)]
pub enum Change {
    Service(Event<Arc<Service>>),
    Slice(Event<Arc<EndpointSlice>>),
}

pub fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        4 => service().prop_map(|service| Change::Service(Event::Apply(service.into()))),
        1 => service().prop_map(|service| Change::Service(Event::Delete(service.into()))),
        4 => slice().prop_map(|slice| Change::Slice(Event::Apply(slice.into()))),
        1 => slice().prop_map(|slice| Change::Slice(Event::Delete(slice.into()))),
    ]
}

prop_compose! {
    pub fn service()(
        name in select(NAMES),
        cluster_ips in select(CLUSTER_IPS),
        (port, node_port) in (select(&[80_u16, 30_000][..]), select(&[0_u16, 30_000, 30_001][..])),
        policies in [select(&["Cluster", "Local"][..]), select(&["Cluster", "Local"][..])],
        affinity_seconds in proptest::option::weighted(0.3, select(&[-1, 60, 86_400][..])),
        (external_ips, ingress_ips) in (subsequence(VIRTUAL_IPS, 0..=2), subsequence(VIRTUAL_IPS, 0..=2)),
        ranges in subsequence(RANGES, 0..=2),
    ) -> Service {
        let spec = json!({
            "type": "LoadBalancer", "clusterIPs": cluster_ips, "ports": objects::ports(port, node_port),
            "internalTrafficPolicy": policies[0], "externalTrafficPolicy": policies[1],
            "sessionAffinity": affinity_seconds.map(|_| "ClientIP"),
            "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": affinity_seconds}},
            "externalIPs": external_ips, "loadBalancerSourceRanges": ranges,
        });
        let ingress = ingress_ips.iter().map(|ip| json!({"ip": ip})).collect();
        objects::with_ingress(objects::service(name, spec), ingress)
    }
}

prop_compose! {
    /// The name is independent of the Service, so slices also move between Services.
    pub fn slice()(name in 0..6, service in select(NAMES), endpoints in vec(endpoint(), 0..6)) -> EndpointSlice {
        let mut slice = objects::slice(service, 8080, &endpoints);
        slice.metadata.name = Some(format!("slice-{name}"));
        slice
    }
}

prop_compose! {
    fn endpoint()(
        ip in select(ENDPOINT_IPS),
        node in select(&[Some(NODE), Some("there"), None][..]),
        (serving, terminating) in (prop::bool::weighted(0.7), prop::bool::weighted(0.3)),
        zone in proptest::option::weighted(0.8, select(&[ZONE, "west"][..])),
    ) -> Value {
        json!({
            "addresses": [ip], "nodeName": node, "hints": {"forZones": zone.map(|zone| [json!({"name": zone})])},
            "conditions": {"ready": serving && !terminating, "serving": serving, "terminating": terminating},
        })
    }
}
