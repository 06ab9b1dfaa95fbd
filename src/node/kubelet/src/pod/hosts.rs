//! The kubelet-managed `/etc/hosts` file.

use std::{fs, io};

use k8s_openapi::api::core::v1::{HostAlias, Pod};
use kubelet_base::pod::PodExt;

use super::config::{fqdn, hostname};

pub(super) const HOSTS_PATH: &str = "/etc/hosts";

/// Returns the content of the Pod's hosts file. Fails if the node's file is needed and cannot be read.
pub(super) fn content(pod: &Pod, ips: &[String], domain: &str) -> io::Result<String> {
    let node_hosts = if pod.is_host_network() { Some(fs::read_to_string(HOSTS_PATH)?) } else { None };
    Ok(text(pod, ips, domain, node_hosts.as_deref()))
}

/// Renders the file: the node's entries for a host-network Pod or else the Pod's names, followed by `hostAliases`.
fn text(pod: &Pod, ips: &[String], domain: &str, node_hosts: Option<&str>) -> String {
    let spec = pod.pod_spec();
    let mut text = match node_hosts {
        Some(node_hosts) => format!("# Kubernetes-managed hosts file (host network).\n{node_hosts}"),
        None => {
            let host = hostname(pod);
            let names = fqdn(pod, domain).map_or(host.clone(), |full| format!("{full}\t{host}"));
            let own: String = ips.iter().map(|ip| format!("{ip}\t{names}\n")).collect();
            format!("{MANAGED}{own}")
        }
    };

    let aliases = spec.and_then(|spec| spec.host_aliases.as_deref()).unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }

    for HostAlias { ip, hostnames } in aliases {
        text.push_str(&format!("{ip}\t{}\n", hostnames.as_deref().unwrap_or_default().join("\t")));
    }
    text
}

const MANAGED: &str = "# Kubernetes-managed hosts file.
127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::0\tip6-localnet
fe00::0\tip6-mcastprefix
fe00::1\tip6-allnodes
fe00::2\tip6-allrouters
";

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "web-0", "namespace": "shop", "uid": "u"}, "spec": spec}))
            .expect("a pod")
    }

    #[test]
    fn hosts_file_contains_pod_names_and_aliases() {
        let ips = ["127.64.0.9".to_owned()];
        let aliases =
            json!([{"ip": "10.1.2.3", "hostnames": ["foo.remote", "bar.remote"]}, {"ip": "::2", "hostnames": ["x"]}]);
        let rendered = text(&pod(json!({"hostAliases": aliases, "containers": []})), &ips, "cluster.local", None);
        let own = "127.64.0.9\tweb-0\n\n# Entries added by HostAliases.\n10.1.2.3\tfoo.remote\tbar.remote\n::2\tx\n";
        assert_eq!(rendered, format!("{MANAGED}{own}"));
        let named = pod(json!({"hostname": "a", "subdomain": "db", "containers": []}));
        assert!(text(&named, &ips, "cluster.local", None).ends_with("\n127.64.0.9\ta.db.shop.svc.cluster.local\ta\n"));
        let node_hosts = text(&named, &[], "cluster.local", Some("127.0.0.1 localhost\n"));
        assert_eq!(node_hosts, "# Kubernetes-managed hosts file (host network).\n127.0.0.1 localhost\n");
    }
}
