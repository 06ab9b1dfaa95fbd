//! The CustomResourceDefinitions of a hub. They are created with its first site token, so other clusters do not have them.

use k8s_openapi::{ClusterResourceScope, Metadata, Resource, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use crate::{Rollout, Site};

/// The API group.
pub const GROUP: &str = "fleet.coracle.dev";
/// A cluster that has this CRD is a hub.
pub const SITE_CRD_NAME: &str = "sites.fleet.coracle.dev";
/// The name and the JSON of each CRD, in the order of their creation.
pub const CRDS: [(&str, &str); 2] =
    [("rollouts.fleet.coracle.dev", include_str!("rollout.json")), (SITE_CRD_NAME, include_str!("site.json"))];

macro_rules! cluster_resource {
    ($kind:ident, $plural:literal) => {
        impl Resource for $kind {
            const API_VERSION: &str = "fleet.coracle.dev/v1";
            const GROUP: &str = GROUP;
            const KIND: &str = stringify!($kind);
            const VERSION: &str = "v1";
            const URL_PATH_SEGMENT: &str = $plural;
            type Scope = ClusterResourceScope;
        }

        impl Metadata for $kind {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

cluster_resource!(Site, "sites");
cluster_resource!(Rollout, "rollouts");
