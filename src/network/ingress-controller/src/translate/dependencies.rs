//! The inputs that each Ingress's part of a translation has read, for [`crate::incremental`].

use std::collections::BTreeSet;

use api_client::ObjectKey;
use apimachinery::names;
use ingress_config::Host;

use super::Translation;
use crate::snapshot::PodSelector;

/// The key of an Ingress. `None` stands for all other objects, and for the settings.
pub type Dependent = Option<ObjectKey>;

pub type Dependencies = BTreeSet<(Dependent, Dependency)>;

/// An input of a translation. An object that was looked up counts even if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// A host that the dependent names in any way. It may affect, and be affected by, all others that name the host.
    Host(Host),
    Service(ObjectKey),
    NamespaceLabels(String),
    /// By [`crate::acme::Subject::key`].
    AcmeRecord(ObjectKey),
    /// This and the following variants are watched only while something depends on them.
    Certificate(ObjectKey),
    Secret(ObjectKey),
    ConfigMap(ObjectKey),
    Pods(PodSelector),
}

impl Dependency {
    /// The lower bound of the dependencies that need a watch of their own.
    pub fn first_watched() -> Self {
        Self::Certificate(ObjectKey::default())
    }
}

impl Translation {
    /// Requests the watch for a dependency, if it needs one.
    pub fn watch(&mut self, dependency: &Dependency) {
        let (keys, key) = match dependency {
            Dependency::Host(_)
            | Dependency::Service(_)
            | Dependency::NamespaceLabels(_)
            | Dependency::AcmeRecord(_) => {
                return;
            }
            Dependency::Certificate(key) => (&mut self.referenced.certificates, key),
            Dependency::Secret(key) => (&mut self.referenced.secrets, key),
            Dependency::ConfigMap(key) => (&mut self.referenced.config_maps, key),
            Dependency::Pods(selector) => {
                self.pod_selectors.insert(selector.clone());
                return;
            }
        };

        // An invalid key would end up in a URL and a field selector.
        if names::is_dns1123_label(&key.namespace).is_empty() && names::is_dns1123_subdomain(&key.name).is_empty() {
            keys.insert(key.clone());
        }
    }

    pub(super) fn depend_on(&mut self, dependent: Dependent, dependency: Dependency) {
        self.watch(&dependency);
        self.dependencies.insert((dependent, dependency));
    }
}
