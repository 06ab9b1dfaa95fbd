//! The input of a translation. Objects of busy kinds are reduced to the fields that matter, so that other changes to
//! them cause no work.

use std::{collections::BTreeMap, sync::Arc};

use api_client::ObjectKey;
use ingress_config::{Certificate, InvalidCertificate, ProxyStatus};
use k8s_openapi::api::{
    core::v1::{Node, Secret, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::{Resource, ResourceExt, api::ObjectMeta};

use crate::{
    COMPONENT, annotations,
    api::{
        gateway::{Gateway, GatewayClass, ReferenceGrant},
        policy::Policy,
        route::{GrpcRoute, HttpRoute},
    },
};

/// Maximum size of `tls.crt` and `tls.key` together.
const MAX_CERTIFICATE_BYTES: usize = 64 * 1024;
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const EXCLUDED_NODE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The objects of one kind.
pub type Store<T> = Arc<BTreeMap<ObjectKey, Arc<T>>>;

/// The cached state of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub ingress_classes: Store<IngressClass>,
    pub ingresses: Store<Ingress>,
    /// `None` unless the CRD is installed.
    pub gateway_classes: Option<Store<GatewayClass>>,
    pub gateways: Store<Gateway>,
    pub http_routes: Store<HttpRoute>,
    pub grpc_routes: Store<GrpcRoute>,
    pub reference_grants: Store<ReferenceGrant>,
    /// By kind.
    pub access_policies: Vec<(&'static str, Store<Policy>)>,
    pub namespace_labels: Store<BTreeMap<String, String>>,
    pub services: Store<ServicePorts>,
    pub nodes: Store<ProxyNode>,
    pub virtual_ip: Option<String>,
    /// Only the Secrets that a translation has looked up.
    pub certificates: Store<Result<Certificate, SecretError>>,
}

/// The parts of a Service that decide whether it is a valid backend.
#[derive(Debug, PartialEq, Eq)]
pub struct ServicePorts {
    pub is_external_name: bool,
    /// Describes an annotation that restricts access through an ingress controller.
    pub restriction: Option<String>,
    pub tcp: Vec<TcpPort>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct TcpPort {
    pub name: Option<String>,
    pub number: i32,
    pub app_protocol: Option<String>,
}

impl ServicePorts {
    pub fn of(service: Service) -> Option<Self> {
        let restriction = annotations::service_restriction(service.annotations());
        let spec = service.spec?;
        let ports = spec.ports.into_iter().flatten();
        let tcp = ports
            .filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"))
            .map(|port| TcpPort { name: port.name, number: port.port, app_protocol: port.app_protocol });
        Some(Self { is_external_name: spec.type_.as_deref() == Some("ExternalName"), restriction, tcp: tcp.collect() })
    }
}

/// A ready node that runs an ingress proxy.
#[derive(Debug, PartialEq, Eq)]
pub struct ProxyNode {
    /// The external IPs, or the internal IPs if there are none.
    pub ips: Vec<String>,
    pub status: ProxyStatus,
    pub is_control_plane: bool,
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
            let ips = addresses.filter_map(|address| address.address.parse::<std::net::IpAddr>().ok());
            ips.map(|ip| ip.to_canonical().to_string()).collect()
        };
        let ips = ["ExternalIP", "InternalIP"].into_iter().map(ips_of).find(|ips| !ips.is_empty())?;
        is_usable.then_some(Self {
            ips,
            status: proxy,
            is_control_plane: node.labels().contains_key(CONTROL_PLANE_LABEL),
        })
    }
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
