//! The URLs at which an app is reachable from outside the cluster.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::{
    core::v1::{Node, Service, ServicePort},
    networking::v1::{Ingress, IngressSpec},
};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{App, list};
use crate::{Error, ingress::Served};

/// The objects that expose apps. Kinds that the user may not list are left out.
pub struct Routes {
    services: Vec<Service>,
    ingresses: Vec<Ingress>,
    /// The address of a ready node.
    node_ip: Option<IpAddr>,
}

impl Routes {
    /// Lists the objects of one namespace, or of all.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn read(client: &Client, namespace: Option<&str>) -> Result<Self, Error> {
        let all = ListParams::default();
        let nodes = Api::<Node>::all(client.clone());
        let (services, ingresses, nodes) =
            tokio::join!(list(client, namespace, &all), list(client, namespace, &all), nodes.list(&all));
        Ok(Self {
            services: unless_forbidden(services)?,
            ingresses: unless_forbidden(ingresses)?,
            node_ip: unless_forbidden(nodes.map(|nodes| nodes.items))?.iter().find_map(ready_ip),
        })
    }

    /// Returns the URLs of the Ingresses, load balancers and node ports that lead to `app`.
    pub fn urls(&self, app: &App) -> Vec<String> {
        let mut urls = Vec::new();
        for service in self.services.iter().filter(|service| selects(service, app)) {
            urls.extend(self.ingresses.iter().flat_map(|ingress| ingress_urls(ingress, service)));
            let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
            urls.extend(ports.filter_map(|port| self.port_url(service, port)));
        }
        urls
    }

    /// Returns the UIDs of all Services and Ingresses.
    pub fn uids(&self) -> impl Iterator<Item = String> {
        let services = self.services.iter().filter_map(ResourceExt::uid);
        services.chain(self.ingresses.iter().filter_map(ResourceExt::uid))
    }

    fn port_url(&self, service: &Service, port: &ServicePort) -> Option<String> {
        let balancer =
            || service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?.ip.as_ref()?.parse().ok();
        let (ip, number) = balancer().map(|ip| (ip, port.port)).or(self.node_ip.zip(port.node_port))?;
        let scheme = match (port.protocol.as_deref(), port.name.as_deref().unwrap_or_default(), port.port) {
            (Some("UDP"), ..) => "udp",
            (_, "tcp", _) => "tcp",
            (_, "https", _) | (_, _, 443) => "https",
            (_, "http", _) | (_, _, 80 | 8080) => "http",
            _ => "tcp",
        };
        Some(format!("{scheme}://{}", SocketAddr::new(ip, number.try_into().ok()?)))
    }
}

pub(super) fn unless_forbidden<K>(result: kube::Result<Vec<K>>) -> kube::Result<Vec<K>> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
        result => result,
    }
}

fn ready_ip(node: &Node) -> Option<IpAddr> {
    let status = node.status.as_ref()?;
    status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready" && condition.status == "True")?;
    status.addresses.iter().flatten().find_map(|address| address.address.parse().ok())
}

fn selects(service: &Service, app: &App) -> bool {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return false };
    service.metadata.namespace.as_ref() == Some(&app.namespace)
        && !selector.is_empty()
        && selector.iter().all(|(key, value)| app.pod_labels.get(key) == Some(value))
}

fn ingress_urls(ingress: &Ingress, service: &Service) -> Vec<String> {
    let spec = ingress.spec.as_ref().filter(|_| ingress.metadata.namespace == service.metadata.namespace);
    let Some((spec, served)) = spec.zip(Served::of(ingress)) else { return Vec::new() };

    let mut urls = Vec::new();
    for rule in spec.rules.iter().flatten() {
        let Some(host) = rule.host.as_ref().or(served.addresses.first()) else { continue };
        let may_use_https = rule.host.is_some() && is_tls_host(spec, host);
        let origin = if may_use_https { served.origin(host) } else { served.http_origin(host) };
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            if path.backend.service.as_ref().map(|backend| &backend.name) == service.metadata.name.as_ref() {
                urls.push(origin.clone() + path.path.as_deref().unwrap_or_default().trim_end_matches('/'));
            }
        }
    }
    urls
}

/// Whether the HTTPS port in an Ingress's status applies to `host`. Without `spec.tls`, it stems from automatic
/// certificates.
fn is_tls_host(spec: &IngressSpec, host: &str) -> bool {
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let entries = spec.tls.as_deref().unwrap_or_default();
    entries.is_empty()
        || entries.iter().any(|entry| {
            let names = entry.hosts.as_deref().unwrap_or_default();
            names.is_empty() || names.iter().any(|name| name == host || Some(name) == wildcard.as_ref())
        })
}
