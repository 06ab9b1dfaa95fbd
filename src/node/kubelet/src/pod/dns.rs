//! The DNS configuration of a Pod.

use std::{net::IpAddr, sync::Arc};

use cri::v1;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;

/// The content of the host's `resolv.conf`.
#[derive(Debug, Clone, Default)]
pub struct HostDns {
    /// The DNS servers.
    pub servers: Vec<IpAddr>,
    /// The search domains.
    pub searches: Vec<String>,
    /// The resolver options.
    pub options: Vec<String>,
}

/// Returns the host's current settings, which change when it joins another network.
pub type HostDnsSource = Arc<dyn Fn() -> HostDns + Send + Sync>;

/// The DNS settings from which a Pod's `resolv.conf` is built.
#[derive(Clone)]
pub struct DnsSettings {
    /// The cluster DNS servers.
    pub servers: Vec<IpAddr>,
    /// The cluster domain.
    pub domain: String,
    pub host: HostDnsSource,
}

impl Default for DnsSettings {
    fn default() -> Self {
        Self { servers: Vec::new(), domain: String::new(), host: Arc::new(HostDns::default) }
    }
}

/// Applies the Pod's `dnsPolicy` and `dnsConfig`.
pub fn dns_config(pod: &Pod, dns: &DnsSettings) -> v1::DnsConfig {
    let spec = pod.pod_spec();
    let policy = spec.and_then(|spec| spec.dns_policy.as_deref()).unwrap_or("ClusterFirst");
    let cluster_first = match policy {
        "ClusterFirst" => !pod.is_host_network(),
        "ClusterFirstWithHostNet" => true,
        _ => false,
    };

    let mut config = match policy {
        "None" => v1::DnsConfig::default(),
        _ if cluster_first && !dns.servers.is_empty() => {
            let domain = &dns.domain;
            let searches = [format!("{}.svc.{domain}", pod.namespace()), format!("svc.{domain}"), domain.clone()];
            v1::DnsConfig {
                servers: dns.servers.iter().map(ToString::to_string).collect(),
                searches: searches.into_iter().chain((dns.host)().searches).collect(),
                options: vec!["ndots:5".to_owned()],
            }
        }
        _ => {
            let host = (dns.host)();
            // Cluster DNS forwards to the host's servers, including those that a Pod cannot reach itself.
            let needs_forwarding =
                !pod.is_host_network() && (host.servers.is_empty() || host.servers.iter().any(is_host_local));
            let servers = if needs_forwarding { &dns.servers } else { &host.servers };
            v1::DnsConfig {
                servers: servers.iter().map(ToString::to_string).collect(),
                searches: host.searches,
                options: host.options,
            }
        }
    };

    if let Some(extra) = spec.and_then(|spec| spec.dns_config.as_ref()) {
        append_missing(&mut config.servers, extra.nameservers.iter().flatten().cloned());
        append_missing(&mut config.searches, extra.searches.iter().flatten().cloned());
        for option in extra.options.iter().flatten() {
            let Some(name) = option.name.as_deref() else { continue };
            let same_name = |known: &String| known.split(':').next() == Some(name);
            config.options.retain(|known| !same_name(known));
            config.options.push(match option.value.as_deref() {
                Some(value) if !value.is_empty() => format!("{name}:{value}"),
                _ => name.to_owned(),
            });
        }
    }

    config
}

fn is_host_local(server: &IpAddr) -> bool {
    server.is_loopback() || server.is_unspecified() || matches!(server, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

fn append_missing(list: &mut Vec<String>, more: impl Iterator<Item = String>) {
    for item in more {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn default_policy_reaches_host_local_servers_through_cluster_dns() {
        let servers = |host_server: &str, host_network: bool| {
            let host = HostDns { servers: host_server.parse().into_iter().collect(), ..HostDns::default() };
            let cluster_dns = vec![IpAddr::from([10, 96, 0, 10])];
            let dns =
                DnsSettings { servers: cluster_dns, host: Arc::new(move || host.clone()), ..DnsSettings::default() };
            let pod = json!({"spec": {"dnsPolicy": "Default", "hostNetwork": host_network, "containers": []}});
            dns_config(&serde_json::from_value(pod).expect("a Pod"), &dns).servers
        };

        assert_eq!(servers("192.0.2.1", false), ["192.0.2.1"]);
        assert_eq!(servers("127.0.0.1", true), ["127.0.0.1"]);
        for host_server in ["127.0.0.1", "::1", "fe80::1", "0.0.0.0", ""] {
            assert_eq!(servers(host_server, false), ["10.96.0.10"], "{host_server}");
        }
    }
}
