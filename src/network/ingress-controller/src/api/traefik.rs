//! Traefik's IngressRoute, which is read only for its access restrictions.

use serde::Deserialize;
use serde_json::Value;

use super::{Object, Spec, policy::ResourceKind};

/// The ClusterRole `coracle:ingress-controller` must allow watching each of these. Traefik 2 used the second group.
pub const INGRESS_ROUTE_KINDS: [ResourceKind; 2] = [
    ResourceKind { group: IngressRouteSpec::GROUP, kind: IngressRouteSpec::KIND, plural: IngressRouteSpec::PLURAL },
    ResourceKind { group: "traefik.containo.us", kind: IngressRouteSpec::KIND, plural: IngressRouteSpec::PLURAL },
];

pub type IngressRoute = Object<IngressRouteSpec>;

/// Untyped, because an object that fails to decode is skipped, and its restrictions with it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(transparent)]
pub struct IngressRouteSpec(pub Value);

impl Spec for IngressRouteSpec {
    const KIND: &str = "IngressRoute";
    const PLURAL: &str = "ingressroutes";
    const GROUP: &str = "traefik.io";
    const VERSION: &str = "v1alpha1";
}
