//! The options that describe a node to the cluster: its labels, taints and external IPs, and its cloud provider.

use std::net::IpAddr;

use apimachinery::names;
use clap::{ArgAction, Args, ValueEnum};
use cli_base::{CliError, heading};
use cluster_network::{Backend, ClusterNetwork, Datapath};
use k8s_openapi::api::core::v1::Taint;
use kubelet::Registration;

const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// The options for the Node object.
#[derive(Debug, Args, Clone)]
pub struct RegistrationOptions {
    /// Labels to set on the Node at every start
    #[arg(long, env = "CORACLE_NODE_LABEL", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label, help_heading = heading::NODE)]
    node_label: Vec<(String, String)>,
    /// Taints with which the Node is created. Those of an existing Node are not changed
    #[arg(long, env = "CORACLE_NODE_TAINT", value_name = "KEY[=VALUE]:EFFECT", value_delimiter = ',', value_parser = taint, help_heading = heading::NODE)]
    node_taint: Vec<Taint>,
    /// IPs at which clients outside the cluster reach this node, such as through NAT. LoadBalancer Services and
    /// Ingresses list them instead of the node IP
    #[arg(long, env = "CORACLE_NODE_EXTERNAL_IP", value_name = "IP", value_delimiter = ',', value_parser = external_ip, help_heading = heading::NODE)]
    node_external_ip: Vec<IpAddr>,
    /// Leave the Node's initialization, its addresses and load balancers to a cloud controller manager
    #[arg(long, env = "CORACLE_CLOUD_PROVIDER", value_enum, value_name = "PROVIDER", help_heading = heading::CLOUD_PROVIDER)]
    cloud_provider: Option<CloudProvider>,
    /// ID of the node's instance at its cloud provider. By default, the cloud controller manager finds it by the node's
    /// name
    #[arg(long, env = "CORACLE_PROVIDER_ID", value_name = "ID", help_heading = heading::CLOUD_PROVIDER)]
    provider_id: Option<String>,
    /// Leave the routes to other nodes' Pods to the cloud controller manager. Set it on all nodes or on none
    #[arg(long, env = "CORACLE_CLOUD_ROUTES", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = heading::CLOUD_PROVIDER)]
    cloud_routes: bool,
}

/// As for the kubelet, no provider is built in.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum CloudProvider {
    External,
}

impl RegistrationOptions {
    /// Combines the options. `has_explicit_node_ip` is whether `--node-ip` is set.
    ///
    /// # Errors
    /// Fails if they contradict each other.
    pub fn read(&self, has_explicit_node_ip: bool) -> Result<Registration, CliError> {
        let usage = |message: &str| Err(CliError::Usage(message.to_owned()));
        if self.cloud_routes && self.cloud_provider.is_none() {
            return usage("--cloud-routes requires --cloud-provider external");
        }
        if self.cloud_provider.is_some() && !self.node_external_ip.is_empty() {
            return usage("--node-external-ip does not apply with --cloud-provider, which sets the Node's addresses");
        }
        if let Some(ip) = find_duplicate(&self.node_external_ip, PartialEq::eq) {
            return usage(&format!("--node-external-ip has {ip} twice"));
        }
        if let Some(taint) = find_duplicate(&self.node_taint, |a, b| a.key == b.key && a.effect == b.effect) {
            return usage(&format!("--node-taint has the key {} twice with the effect {}", taint.key, taint.effect));
        }

        let cloud_provider = kubelet::CloudProvider { has_explicit_node_ip, routes_pods: self.cloud_routes };
        Ok(Registration {
            labels: self.node_label.iter().cloned().collect(),
            taints: self.node_taint.clone(),
            external_ips: self.node_external_ip.clone(),
            provider_id: self.provider_id.clone().filter(|id| !id.is_empty()),
            cloud_provider: self.cloud_provider.map(|CloudProvider::External| cloud_provider),
        })
    }

    /// Checks the options against the cluster's network.
    ///
    /// # Errors
    /// Fails if the network cannot honour one of them.
    pub fn check_network(&self, network: &ClusterNetwork) -> Result<(), CliError> {
        if self.cloud_routes && (network.datapath() != Datapath::Kernel || network.backend == Backend::Tls) {
            return Err(CliError::Usage(
                "--cloud-routes requires the kernel datapath, and a --network-backend other than tls".to_owned(),
            ));
        }

        match self.node_external_ip.iter().find(|ip| network.pods.contains(**ip) || network.services.contains(**ip)) {
            Some(ip) => {
                Err(CliError::Usage(format!("--node-external-ip {ip} is in the cluster's Pod or Service CIDR")))
            }
            None => Ok(()),
        }
    }
}

fn find_duplicate<T>(items: &[T], is_same: impl Fn(&T, &T) -> bool) -> Option<&T> {
    let mut indexed = items.iter().enumerate();
    indexed.find(|(index, item)| items[..*index].iter().any(|earlier| is_same(earlier, item))).map(|(_, item)| item)
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let key = key.trim();
    let value = value.trim();
    validate_pair(key, value)?;

    if !admission::kubelet_may_set_label(key) {
        return Err(format!(
            "a node may not set {key} on itself; use `kubectl label node`, or a key outside kubernetes.io and k8s.io, or one \
             under node.kubernetes.io or kubelet.kubernetes.io"
        ));
    }
    Ok((key.to_owned(), value.to_owned()))
}

fn taint(text: &str) -> Result<Taint, String> {
    let parts = text.trim().split_once(':').filter(|(_, effect)| TAINT_EFFECTS.contains(effect));
    let (pair, effect) = parts.ok_or("expected KEY[=VALUE]:EFFECT, with NoSchedule, PreferNoSchedule or NoExecute")?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    validate_pair(key, value)?;

    let value = Some(value.to_owned()).filter(|value| !value.is_empty());
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

/// Validates the key and the value of a label.
pub fn validate_pair(key: &str, value: &str) -> Result<(), String> {
    for (part, errors) in [("key", names::is_qualified_name(key)), ("value", names::is_label_value(value))] {
        if !errors.is_empty() {
            return Err(format!("invalid {part}: {}", errors.join("; ")));
        }
    }
    Ok(())
}

fn external_ip(text: &str) -> Result<IpAddr, &'static str> {
    let ip = text.trim().parse().ok().map(|ip: IpAddr| ip.to_canonical());
    ip.filter(|ip| !ip.is_unspecified() && !ip.is_multicast()).ok_or("expected a unicast IP, such as 203.0.113.7")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        options: RegistrationOptions,
    }

    fn read(arguments: &str) -> Result<Registration, String> {
        let command = Command::try_parse_from(["coracle"].into_iter().chain(arguments.split(' ')));
        command.map_err(|error| error.to_string())?.options.read(false).map_err(|error| error.to_string())
    }

    #[test]
    fn options_are_repeatable_and_the_last_label_wins() {
        let registration = read(
            "--node-label a=1,node.kubernetes.io/b= --node-label a=2 --node-taint c:NoExecute --node-taint c=d:NoSchedule",
        )
        .expect("valid options");

        assert_eq!(format!("{:?}", registration.labels), r#"{"a": "2", "node.kubernetes.io/b": ""}"#);
        let taints: Vec<_> = registration.taints.iter().map(|it| (it.value.as_deref(), it.effect.as_str())).collect();
        assert_eq!(taints, [(None, "NoExecute"), (Some("d"), "NoSchedule")]);
    }

    #[test]
    fn options_that_would_fail_the_registration_are_rejected() {
        for (arguments, expected) in [
            ("--node-label a", "expected KEY=VALUE"),
            ("--node-label a=b=c", "invalid value: "),
            ("--node-label node-role.kubernetes.io/worker=true", "use `kubectl label node`"),
            ("--node-taint a=b", "NoSchedule, PreferNoSchedule or NoExecute"),
            ("--node-taint =b:NoSchedule", "invalid key: "),
            ("--node-taint a=1:NoSchedule,a=2:NoSchedule", "twice"),
            ("--node-external-ip 0.0.0.0", "unicast"),
            ("--node-external-ip 192.0.2.1,192.0.2.1", "twice"),
            ("--node-external-ip 192.0.2.1 --cloud-provider external", "does not apply"),
            ("--cloud-provider aws", "external"),
            ("--cloud-routes", "requires --cloud-provider"),
        ] {
            let error = read(arguments).expect_err(arguments);
            assert!(error.contains(expected), "{arguments}: {error}");
        }
    }
}
