//! The parts of Services and EndpointSlices that DNS records are built from.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use api_client::{ClusterWatches, Delta, ObjectKey};
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::{core::v1, discovery::v1 as discovery};
use kube::ResourceExt;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

pub type Deltas<T> = BoxStream<'static, Delta<T>>;

#[derive(Debug, PartialEq)]
pub enum Service {
    ClusterIp { ips: Vec<IpAddr>, ports: Vec<Port> },
    Headless,
    ExternalName(String),
}

#[derive(Debug, PartialEq)]
pub struct Port {
    pub name: String,
    /// In lower case, as in the names of SRV records.
    pub protocol: String,
    pub number: u16,
}

/// The ready endpoints of an EndpointSlice. With `publishNotReadyAddresses`, the controller marks all endpoints as ready.
#[derive(Debug, PartialEq)]
pub struct Slice {
    service: String,
    pub ports: Vec<Port>,
    pub endpoints: Vec<Endpoint>,
}

#[derive(Debug, PartialEq)]
pub struct Endpoint {
    pub ip: IpAddr,
    hostname: Option<String>,
}

impl Endpoint {
    /// The endpoint's label below the name of its Service: its hostname, or else its IP with dashes.
    pub fn label(&self) -> String {
        self.hostname.clone().unwrap_or_else(|| self.ip.to_string().replace(['.', ':'], "-"))
    }
}

#[derive(Debug, Default)]
pub struct Index {
    pub services: BTreeMap<ObjectKey, Service>,
    slices: BTreeMap<ObjectKey, Slice>,
}

impl Index {
    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        self.services.get(&ObjectKey::new(namespace, name))
    }

    pub fn has_services_in(&self, namespace: &str) -> bool {
        in_namespace(&self.services, namespace).next().is_some()
    }

    pub fn slices_of<'a>(&'a self, namespace: &'a str, service: &'a str) -> impl Iterator<Item = &'a Slice> {
        in_namespace(&self.slices, namespace).filter(move |slice| slice.service == service)
    }

    /// The endpoints with this IP, each with the namespace and name of its Service.
    pub fn endpoints_with(&self, ip: IpAddr) -> impl Iterator<Item = (&str, &str, &Endpoint)> {
        self.slices.iter().filter_map(move |(key, slice)| {
            let endpoint = slice.endpoints.iter().find(|endpoint| endpoint.ip == ip)?;
            Some((key.namespace.as_str(), slice.service.as_str(), endpoint))
        })
    }
}

fn in_namespace<'a, T>(objects: &'a BTreeMap<ObjectKey, T>, namespace: &'a str) -> impl Iterator<Item = &'a T> {
    let from_namespace = objects.range(ObjectKey::new(namespace, "")..);
    from_namespace.take_while(move |(key, _)| key.namespace == namespace).map(|(_, object)| object)
}

/// An [`Index`] that watches keep current.
#[derive(Debug, Default)]
pub struct SharedIndex {
    index: RwLock<Index>,
    services_listed: watch::Sender<bool>,
    slices_listed: watch::Sender<bool>,
}

impl SharedIndex {
    pub fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    /// Waits until Services and EndpointSlices have both been listed once.
    pub async fn synced(&self) {
        for listed in [&self.services_listed, &self.slices_listed] {
            // The sender outlives this call.
            let _ = listed.subscribe().wait_for(|is_listed| *is_listed).await;
        }
    }

    pub async fn watch(self: Arc<Self>, watches: ClusterWatches) {
        let services = watches.services.subscribe(|service| Some(convert_service(&service)));
        let slices = watches.slices.subscribe(|slice| Some(convert_slice(&slice)));
        self.consume(services.into_stream(), slices.into_stream()).await;
    }

    pub async fn consume(&self, services: Deltas<Service>, slices: Deltas<Slice>) {
        tokio::join!(
            self.reflect(services, |index| &mut index.services, &self.services_listed),
            self.reflect(slices, |index| &mut index.slices, &self.slices_listed),
        );
    }

    async fn reflect<T: PartialEq + Send + 'static>(
        &self,
        mut deltas: Deltas<T>,
        store: fn(&mut Index) -> &mut BTreeMap<ObjectKey, T>,
        listed: &watch::Sender<bool>,
    ) {
        while let Some(delta) = deltas.next().await {
            let is_list = matches!(delta, Delta::Replace(_));
            delta.apply_to(store(&mut self.index.write()));
            if is_list {
                listed.send_replace(true);
            }
        }
    }
}

pub fn convert_service(service: &v1::Service) -> Service {
    let Some(spec) = &service.spec else { return Service::Headless };
    if spec.type_.as_deref() == Some("ExternalName") {
        return Service::ExternalName(spec.external_name.clone().unwrap_or_default());
    }

    let ips = spec.cluster_ips.as_deref().unwrap_or(spec.cluster_ip.as_slice());
    let ips: Vec<IpAddr> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
    let ports = spec.ports.iter().flatten();
    let ports = ports.filter_map(|port| convert_port(port.name.as_deref(), port.protocol.as_deref(), port.port));
    if ips.is_empty() { Service::Headless } else { Service::ClusterIp { ips, ports: ports.collect() } }
}

pub fn convert_slice(slice: &discovery::EndpointSlice) -> Slice {
    let service = slice.labels().get(SERVICE_NAME_LABEL).cloned().unwrap_or_default();
    let ports = slice.ports.iter().flatten();
    let ports = ports.filter_map(|port| convert_port(port.name.as_deref(), port.protocol.as_deref(), port.port?));

    let mut endpoints = Vec::new();
    for endpoint in slice.endpoints.iter().flatten() {
        if endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false) {
            let ips = endpoint.addresses.iter().filter_map(|ip| ip.parse().ok());
            endpoints.extend(ips.map(|ip| Endpoint { ip, hostname: endpoint.hostname.clone() }));
        }
    }
    Slice { service, ports: ports.collect(), endpoints }
}

fn convert_port(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Port> {
    let protocol = protocol.unwrap_or("TCP").to_ascii_lowercase();
    Some(Port { name: name.unwrap_or_default().to_owned(), protocol, number: number.try_into().ok()? })
}
