//! The virtual hosts that the controller publishes as Secrets.

use std::{
    collections::{BTreeMap, HashSet},
    mem,
    sync::Arc,
};

use cluster_network::{Problem, ProblemKind, Problems};
use ingress_config::secret;
use k8s_openapi::api::core::v1::Secret;
use kube::{ResourceExt, runtime::watcher::Event};

use super::upstreams::Upstreams;
use crate::routing::{InvalidVirtualHost, RoutingTable, VirtualHost};

pub struct VirtualHosts {
    /// The last valid version of each Secret, by name.
    compiled: BTreeMap<String, Option<Arc<VirtualHost>>>,
    /// The names seen so far, while a list is in progress.
    listed: Option<HashSet<String>>,
    has_changed: bool,
    problems: Problems,
}

impl VirtualHosts {
    pub fn new(problems: Problems) -> Self {
        Self { compiled: BTreeMap::new(), listed: None, has_changed: false, problems }
    }

    pub fn apply(&mut self, event: Event<Arc<Secret>>, upstreams: &mut Upstreams) {
        match event {
            Event::Init => self.listed = Some(HashSet::new()),
            Event::InitApply(secret) | Event::Apply(secret) => {
                if let Some(listed) = &mut self.listed {
                    listed.insert(secret.name_any());
                }
                self.update(&secret, upstreams);
            }
            Event::InitDone => {
                let listed = self.listed.take().unwrap_or_default();
                let deleted: Vec<_> = self.compiled.keys().filter(|name| !listed.contains(*name)).cloned().collect();
                deleted.iter().for_each(|name| self.remove(name));
            }
            Event::Delete(secret) => self.remove(&secret.name_any()),
        }
    }

    /// Returns a new table if something changed. A partial list gives none, since it could send a request to the wrong host.
    pub fn take_changed_table(&mut self) -> Option<RoutingTable> {
        (self.listed.is_none() && mem::take(&mut self.has_changed))
            .then(|| RoutingTable::new(self.compiled.values().flatten()))
    }

    fn update(&mut self, secret: &Secret, upstreams: &mut Upstreams) {
        let name = secret.name_any();
        let result = secret::decode(secret)
            .map_err(InvalidVirtualHost::from)
            .and_then(|config| VirtualHost::compile(&config, &mut |service| upstreams.get(service)));

        let current = self.compiled.entry(name.clone()).or_default();
        match result {
            Ok(virtual_host) => {
                *current = Some(Arc::new(virtual_host));
                self.has_changed = true;
                self.problems.clear(&problem_key(&name));
            }
            Err(error) => {
                let message =
                    format!("failed to load the ingress routes in Secret {}/{name}: {error}", secret::NAMESPACE);
                let problem = Problem {
                    kind: ProblemKind::NetworkDegraded,
                    reason: "InvalidIngressConfig",
                    message,
                    object: None,
                };
                self.problems.set(problem_key(&name), problem);
            }
        }
    }

    fn remove(&mut self, name: &str) {
        self.compiled.remove(name);
        self.has_changed = true;
        self.problems.clear(&problem_key(name));
    }
}

fn problem_key(secret: &str) -> String {
    format!("ingress/secret/{secret}")
}
