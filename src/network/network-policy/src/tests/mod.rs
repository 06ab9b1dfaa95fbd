//! Tests against the kernel. Each runs in a network namespace of its own.

mod fake_api;
mod lifecycle;
mod node;
mod random_policies;

use std::sync::Arc;

use cluster_network::Problems;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Config;

const NODE_NAME: &str = "local";

fn config(api: &fake_api::FakeApi) -> Config {
    let (nodes, watch_nodes) = api_client::SharedWatch::new(api.client());
    tokio::spawn(watch_nodes);

    Config {
        client: api.client(),
        nodes,
        is_offline: Arc::new(|| false),
        node_name: NODE_NAME.to_owned(),
        dns_ip: node::DNS_IP,
        has_external_network: false,
        has_policies: tokio::sync::watch::Sender::new(true),
        problems: Problems::default(),
    }
}

fn typed<T: DeserializeOwned>(object: &Value) -> T {
    serde_json::from_value(object.clone()).expect("a valid object")
}
