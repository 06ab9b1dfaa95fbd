//! The virtual hosts that the controller publishes as Secrets.

use std::{collections::BTreeMap, mem, sync::Arc};

use api_client::{Delta, ObjectKey};
use cluster_network::{Problem, ProblemKind, Problems};
use ingress_config::secret;
use k8s_openapi::api::core::v1::Secret;

use super::upstreams::Upstreams;
use crate::routing::{InvalidVirtualHost, RoutingTable, VirtualHost};

pub struct VirtualHosts {
    /// The last valid version of each Secret.
    compiled: BTreeMap<ObjectKey, Option<Arc<VirtualHost>>>,
    has_changed: bool,
    problems: Problems,
}

impl VirtualHosts {
    pub fn new(problems: Problems) -> Self {
        Self { compiled: BTreeMap::new(), has_changed: false, problems }
    }

    pub fn apply(&mut self, delta: Delta<Arc<Secret>>, upstreams: &mut Upstreams) {
        for (key, secret) in delta.into_changes(|| self.compiled.keys().cloned().collect()) {
            match secret {
                Some(secret) => self.update(&key, &secret, upstreams),
                None => self.remove(&key),
            }
        }
    }

    /// Returns a new table if something changed.
    pub fn take_changed_table(&mut self) -> Option<RoutingTable> {
        mem::take(&mut self.has_changed).then(|| RoutingTable::new(self.compiled.values().flatten()))
    }

    fn update(&mut self, key: &ObjectKey, secret: &Secret, upstreams: &mut Upstreams) {
        let result = secret::decode(secret)
            .map_err(InvalidVirtualHost::from)
            .and_then(|config| VirtualHost::compile(&config, &mut |service| upstreams.get(service)));

        let current = self.compiled.entry(key.clone()).or_default();
        match result {
            Ok(virtual_host) => {
                *current = Some(Arc::new(virtual_host));
                self.has_changed = true;
                self.problems.clear(&problem_key(key));
            }
            Err(error) => {
                let message = format!("failed to load the ingress routes in Secret {key}: {error}");
                let problem = Problem {
                    kind: ProblemKind::NetworkDegraded,
                    reason: "InvalidIngressConfig",
                    message,
                    object: None,
                };
                self.problems.set(problem_key(key), problem);
            }
        }
    }

    fn remove(&mut self, key: &ObjectKey) {
        self.compiled.remove(key);
        self.has_changed = true;
        self.problems.clear(&problem_key(key));
    }
}

fn problem_key(secret: &ObjectKey) -> String {
    format!("ingress/secret/{}", secret.name)
}
