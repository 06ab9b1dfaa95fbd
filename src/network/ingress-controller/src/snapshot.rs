//! The input of a translation. Objects of busy kinds are reduced to the fields that matter, so that other changes to
//! them cause no work.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    sync::Arc,
};

use api_client::ObjectKey;
use apimachinery::selectors::matches_selector;
use ingress_config::{AddressState, Certificate, InvalidCertificate, ProxyStatus};
use k8s_openapi::{
    ByteString,
    api::{
        core::v1::{ConfigMap, Node, Secret, Service},
        discovery::v1::EndpointSlice,
        networking::v1::{Ingress, IngressClass},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{Resource, ResourceExt, api::ObjectMeta};
use network_policy::{BackendPod, IngressPolicy, IngressProxy};

use crate::{
    COMPONENT, Settings, acme, annotations,
    api::{
        gateway::{Gateway, GatewayClass, ListenerSet, ReferenceGrant},
        policy::{BackendTlsPolicy, Policy},
        route::{GrpcRoute, HttpRoute, TcpRoute, TlsRoute, UdpRoute},
        traefik::IngressRoute,
    },
    local_ca,
};

/// Maximum size of the data of a referenced Secret or ConfigMap. A bundle of all public CAs fits.
pub const MAX_DATA_BYTES: usize = 256 * 1024;
/// Maximum size of `tls.crt` and `tls.key` together.
const MAX_CERTIFICATE_BYTES: usize = 64 * 1024;
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const EXCLUDED_NODE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The objects of one kind.
pub type Store<T> = Arc<BTreeMap<ObjectKey, Arc<T>>>;

/// The cached state of the cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Snapshot {
    pub settings: Arc<Settings>,
    pub ingress_classes: Store<IngressClass>,
    pub ingresses: Store<Ingress>,
    /// `None` unless the CRD is installed.
    pub gateway_classes: Option<Store<GatewayClass>>,
    /// The Gateway API release that the Gateway CRD belongs to.
    pub gateway_api_version: Option<String>,
    pub gateways: Store<Gateway>,
    pub listener_sets: Store<ListenerSet>,
    pub http_routes: Store<HttpRoute>,
    pub grpc_routes: Store<GrpcRoute>,
    pub tls_routes: Store<TlsRoute>,
    pub tcp_routes: Store<TcpRoute>,
    pub udp_routes: Store<UdpRoute>,
    pub backend_tls_policies: Store<BackendTlsPolicy>,
    pub reference_grants: Store<ReferenceGrant>,
    /// By kind.
    pub access_policies: Vec<(&'static str, Store<Policy>)>,
    /// By API group.
    pub ingress_routes: Vec<Store<IngressRoute>>,
    /// IngressRouteTCPs and IngressRouteUDPs, by kind.
    pub traefik_stream_routes: Vec<(&'static str, Store<IngressRoute>)>,
    pub network_policies: Store<IngressPolicy>,
    /// Covers only the [`PodSelector`]s of the previous translation.
    pub backend_pods: Store<BackendPod>,
    pub namespace_labels: Store<BTreeMap<String, String>>,
    pub services: Store<ServicePorts>,
    /// The Services that give Gateways their own addresses. Empty unless a Gateway exists.
    pub gateway_services: Store<Service>,
    /// Like `gateway_services`.
    pub gateway_slices: Store<EndpointSlice>,
    /// The proxy's own Service, if the controller has created it.
    pub proxy_services: Store<Service>,
    pub proxy_slices: Store<EndpointSlice>,
    /// Only those that the node selector matches.
    pub nodes: Store<ProxyNode>,
    /// The [IPs](node_ips) of all nodes, ready or not. Empty unless a Gateway has a static address.
    pub node_ips: Store<BTreeSet<IpAddr>>,
    pub virtual_ip: Option<String>,
    /// This and the next two stores cover only the [`Referenced`] objects.
    pub certificates: Store<Result<Certificate, SecretError>>,
    pub secrets: Store<Result<SecretData, DataTooLarge>>,
    pub config_maps: Store<Result<BTreeMap<String, String>, DataTooLarge>>,
    pub acme: Arc<acme::State>,
    pub local_ca: Arc<local_ca::State>,
}

/// The objects that a translation has looked up. Each has a watch of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Referenced {
    /// Secrets of which only the certificate is cached.
    pub certificates: BTreeSet<ObjectKey>,
    pub secrets: BTreeSet<ObjectKey>,
    pub config_maps: BTreeSet<ObjectKey>,
}

/// Returns the objects of one namespace.
pub fn in_namespace<'a, T>(store: &'a Store<T>, namespace: &'a str) -> impl Iterator<Item = &'a T> {
    let objects = store.range(ObjectKey::new(namespace, "")..);
    objects.take_while(move |(key, _)| key.namespace == namespace).map(|(_, object)| &**object)
}

/// Returns those of the objects with `keys` that exist.
pub fn subset<T>(store: &Store<T>, keys: impl IntoIterator<Item = ObjectKey>) -> Store<T> {
    let objects = keys.into_iter().filter_map(|key| store.get(&key).cloned().map(|object| (key, object)));
    Arc::new(objects.collect())
}

/// The Pods of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodSelector {
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
}

/// The parts of a Service that decide whether it is a valid backend.
#[derive(Debug, PartialEq, Eq)]
pub struct ServicePorts {
    /// Set only for the type `ExternalName`.
    pub external_name: Option<String>,
    /// Describes an annotation that restricts access through an ingress controller.
    pub restriction: Option<String>,
    pub selector: BTreeMap<String, String>,
    /// The value of [`annotations::SCHEME_ANNOTATION`].
    pub scheme: Option<String>,
    pub tcp: Vec<Port>,
    pub udp: Vec<Port>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Port {
    pub name: Option<String>,
    pub number: u16,
    pub target: IntOrString,
    pub app_protocol: Option<String>,
}

impl ServicePorts {
    pub fn of(service: Service) -> Option<Self> {
        let restriction = annotations::service_restriction(service.annotations());
        let scheme = service.annotations().get(annotations::SCHEME_ANNOTATION).cloned();
        let spec = service.spec?;
        let is_external = spec.type_.as_deref() == Some("ExternalName");
        let external_name = is_external.then(|| spec.external_name.unwrap_or_default());
        let selector = spec.selector.unwrap_or_default();

        let mut ports = Self { external_name, restriction, selector, scheme, tcp: Vec::new(), udp: Vec::new() };
        for port in spec.ports.into_iter().flatten() {
            let list = match port.protocol.as_deref() {
                None | Some("TCP") => &mut ports.tcp,
                Some("UDP") => &mut ports.udp,
                Some(_) => continue,
            };
            let Ok(number) = u16::try_from(port.port) else { continue };
            let target = port.target_port.unwrap_or(IntOrString::Int(port.port));
            list.push(Port { name: port.name, number, target, app_protocol: port.app_protocol });
        }
        Some(ports)
    }
}

/// A ready node that runs an ingress proxy.
#[derive(Debug, PartialEq, Eq)]
pub struct ProxyNode {
    /// The external IPs, or the internal IPs if there are none.
    pub ips: Vec<String>,
    pub internal_ips: Vec<String>,
    /// The source IPs of its connections to Pods.
    pub proxy_ips: Vec<IpAddr>,
    pub status: ProxyStatus,
    pub is_control_plane: bool,
    labels: BTreeMap<String, String>,
}

impl ProxyNode {
    pub fn of(node: Node) -> Option<Self> {
        let proxy = ProxyStatus::from_node(&node)?;
        let status = node.status.as_ref()?;
        let mut conditions = status.conditions.iter().flatten();
        let is_usable = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
            && !node.labels().contains_key(EXCLUDED_NODE_LABEL)
            && node.metadata.deletion_timestamp.is_none();

        let ips_of = |address_type: &str| -> Vec<String> {
            let addresses = status.addresses.iter().flatten().filter(|address| address.type_ == address_type);
            // A malformed address would make the API server reject every status.
            let ips = addresses.filter_map(|address| address.address.parse::<IpAddr>().ok());
            ips.map(|ip| ip.to_canonical().to_string()).collect()
        };
        let ips = ["ExternalIP", "InternalIP"].into_iter().map(ips_of).find(|ips| !ips.is_empty())?;
        is_usable.then_some(Self {
            ips,
            internal_ips: ips_of("InternalIP"),
            proxy_ips: IngressProxy::ips_of(&node),
            status: proxy,
            is_control_plane: node.labels().contains_key(CONTROL_PLANE_LABEL),
            labels: node.labels().clone(),
        })
    }

    /// Returns the nodes that are to serve Ingresses and Gateways.
    pub fn select(nodes: Store<Self>, settings: &Settings) -> Store<Self> {
        let Some(selector) = &settings.node_selector else { return nodes };
        let selected = nodes.iter().filter(|(_, node)| matches_selector(Some(selector), &node.labels));
        Arc::new(selected.map(|(key, node)| (key.clone(), node.clone())).collect())
    }
}

/// Returns a Node's addresses, and those of Gateways that its proxy has found on the host's interfaces.
pub fn node_ips(node: Node) -> Option<BTreeSet<IpAddr>> {
    let reported = ProxyStatus::from_node(&node).unwrap_or_default().addresses.into_iter();
    let local = reported.filter(|(_, state)| *state == AddressState::Local).map(|(ip, _)| ip);
    let listed = node.status.into_iter().flat_map(|status| status.addresses.unwrap_or_default());
    let listed = listed.filter_map(|address| address.address.parse::<IpAddr>().ok());
    Some(listed.chain(local).map(|ip| ip.to_canonical()).collect())
}

/// The reason that a Secret yields no certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("the Secret does not exist")]
    NotFound,
    #[error("the Secret has no key {0}")]
    MissingKey(&'static str),
    #[error("tls.crt and tls.key exceed the limit of {MAX_CERTIFICATE_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Invalid(#[from] InvalidCertificate),
}

/// Extracts a Secret's certificate. No other key of the Secret is read.
pub fn certificate_of(secret: &Secret) -> Result<Certificate, SecretError> {
    let read = |key| secret.data.as_ref().and_then(|data| data.get(key)).ok_or(SecretError::MissingKey(key));
    let chain = &read("tls.crt")?.0;
    let key = &read("tls.key")?.0;
    if chain.len() + key.len() > MAX_CERTIFICATE_BYTES {
        return Err(SecretError::TooLarge);
    }
    Ok(Certificate::from_pem(chain, key)?)
}

/// The data of a Secret. `Debug` shows only the keys.
#[derive(PartialEq)]
pub struct SecretData(pub BTreeMap<String, ByteString>);

impl fmt::Debug for SecretData {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.0.keys()).finish()
    }
}

/// The data exceeds [`MAX_DATA_BYTES`]. None of it is cached: a CA without its revocation list would admit too much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataTooLarge;

pub fn secret_data(secret: Secret) -> Result<SecretData, DataTooLarge> {
    limited(secret.data, |value| value.0.len()).map(SecretData)
}

/// `binaryData` is not read.
pub fn config_map_data(config_map: ConfigMap) -> Result<BTreeMap<String, String>, DataTooLarge> {
    limited(config_map.data, String::len)
}

fn limited<V>(data: Option<BTreeMap<String, V>>, size: fn(&V) -> usize) -> Result<BTreeMap<String, V>, DataTooLarge> {
    let data = data.unwrap_or_default();
    let bytes: usize = data.iter().map(|(key, value)| key.len() + size(value)).sum();
    if bytes > MAX_DATA_BYTES { Err(DataTooLarge) } else { Ok(data) }
}

/// Removes bulky metadata. The controller's own managed fields remain, for [`manages_field`].
pub fn trimmed<K: Resource>(mut object: K) -> Option<K> {
    let metadata = object.meta_mut();
    if let Some(annotations) = &mut metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    if let Some(entries) = &mut metadata.managed_fields {
        entries.retain(|entry| entry.manager.as_deref() == Some(COMPONENT));
    }
    Some(object)
}

/// Whether this controller wrote a field, given as a JSON pointer into `fieldsV1`. This identifies the status to
/// withdraw from an object that now belongs to another controller, or to none.
pub fn manages_field(metadata: &ObjectMeta, pointer: &str) -> bool {
    let own = metadata.managed_fields.iter().flatten().filter(|entry| entry.manager.as_deref() == Some(COMPONENT));
    own.filter_map(|entry| entry.fields_v1.as_ref()).any(|fields| fields.0.pointer(pointer).is_some())
}
