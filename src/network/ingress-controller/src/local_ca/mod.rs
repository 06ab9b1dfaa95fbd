//! The local CA, which issues a certificate for each TLS host that has no other. It signs nothing else.
//!
//! | State | Location |
//! |---|---|
//! | The CA's certificate and key | Secret `kube-system/coracle-local-ca` |
//! | The CA's certificate, for `coracle local-ca` | ConfigMap `kube-public/coracle-local-ca` |
//! | The hosts' certificates | Only the published virtual hosts, from which a new leader reads them back |
//!
//! The CA is created when a host needs it or the CLI requests it, and is never updated. Until then, neither object is watched.

mod ca;
mod leaf;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{Certificate, Host, secret};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::ObjectMeta;
use serde_json::json;

use self::ca::{Ca, CaError};
pub use self::leaf::Leaf;
use crate::{
    snapshot::{Snapshot, Store},
    translate::Translation,
    writes::Write,
};

/// Nodes may list `coracle-system`, so the key is not there.
const SECRET_NAMESPACE: &str = "kube-system";
/// The name of both the Secret and the ConfigMap.
const NAME: &str = "coracle-local-ca";
/// Not `kubernetes.io/tls`, whose keys an Ingress could publish to the nodes.
const SECRET_TYPE: &str = "coracle.dev/local-ca";
const EXPORT_NAMESPACE: &str = "kube-public";
/// In the ConfigMap, the reason that it has no certificate, or a warning about the one that it has.
const PROBLEM_KEY: &str = "problem";
/// `coracle local-ca` sets this label on [`EXPORT_NAMESPACE`] if no host has needed the CA yet.
const REQUEST_LABEL: &str = "coracle.dev/local-ca";

/// The outcome for each requested host. A host with neither a certificate nor a failure is pending.
#[derive(Debug, Default, PartialEq)]
pub struct State {
    leaves: BTreeMap<Host, Leaf>,
    failures: BTreeMap<Host, String>,
}

impl State {
    /// Returns the latest certificate, also if its renewal has failed.
    pub fn certificate(&self, host: &Host) -> Option<&Certificate> {
        self.leaves.get(host).map(|leaf| &leaf.certificate)
    }

    /// Returns the reason that the certificate was not issued or renewed.
    pub fn failure(&self, host: &Host) -> Option<&str> {
        self.failures.get(host).map(String::as_str)
    }

    /// Returns the hosts whose outcome is different in `other`. A host may be repeated.
    pub fn changed_hosts<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Host> {
        let hosts = [self, other].into_iter().flat_map(|state| state.leaves.keys().chain(state.failures.keys()));
        hosts.filter(|host| {
            self.certificate(host) != other.certificate(host) || self.failure(host) != other.failure(host)
        })
    }

    /// Returns when to check the certificates again. It is `None` if no host is requested.
    pub fn next_check(&self, now: Timestamp) -> Option<Timestamp> {
        let renewals = self.leaves.values().map(Leaf::renewal).filter(|time| *time > now);
        // Without a renewal ahead, a clock jump may still change the outcome.
        renewals.min().or((*self != Self::default()).then_some(Timestamp::MAX))
    }
}

/// Creates and exports the CA, and issues certificates.
#[derive(Default)]
pub struct LocalCa {
    pub state: Arc<State>,
    /// `None` until the first reconcile has looked the CA up.
    exists: Option<bool>,
}

impl LocalCa {
    /// Adds the CA's objects to those that a translation needs.
    pub fn add_references(&self, snapshot: &Snapshot, translation: &mut Translation) {
        if self.exists != Some(false) || is_requested(snapshot, translation) {
            translation.referenced.secrets.insert(secret_key());
            translation.referenced.config_maps.insert(export_key());
        }
    }

    /// Updates [`Self::state`] for the requests of a translation, and adds the writes of the CA's objects to it. `snapshot` must
    /// cover the objects from [`Self::add_references`].
    pub fn reconcile(
        &mut self,
        snapshot: &Snapshot,
        published: &Store<Secret>,
        translation: &mut Translation,
        now: Timestamp,
    ) {
        let stored = snapshot.secrets.get(&secret_key());
        let is_first = self.exists.is_none();
        let is_needed =
            stored.is_some() || snapshot.config_maps.contains_key(&export_key()) || is_requested(snapshot, translation);
        self.exists = Some(is_needed);
        if !is_needed {
            self.state = Arc::default();
            return;
        }

        let domains = &snapshot.settings.local_ca_domains;
        let ca = match stored.map(|data| (**data).as_ref()) {
            Some(Ok(data)) => Some(Ca::load(data, now)),
            Some(Err(_)) => Some(Err(CaError::Damaged)),
            // The new key is used only once the watch delivers it, because another CA may exist by then.
            None => match Ca::generate(domains, now) {
                Ok(data) => {
                    let metadata = json!({"namespace": SECRET_NAMESPACE, "name": NAME});
                    let object = json!({"metadata": metadata, "type": SECRET_TYPE, "data": data.0});
                    translation.writes.push(Write::create::<Secret>(object));
                    None
                }
                Err(error) => Some(Err(error)),
            },
        };
        translation.writes.extend(ca.as_ref().and_then(|ca| export_write(snapshot, ca)));

        let mut previous = if is_first { restore(published) } else { self.state.leaves.clone() };
        let mut state = State::default();
        for host in &translation.local_certificate_requests {
            let names = names(snapshot, host);
            let mut leaf = previous.remove(host);
            if let Err(cause) = update(&mut leaf, &names, ca.as_ref(), domains, now) {
                state.failures.insert(host.clone(), cause);
            }
            state.leaves.extend(leaf.map(|leaf| (host.clone(), leaf)));
        }
        self.state = Arc::new(state);
    }
}

/// Issues a certificate if `leaf` is absent or due. Without a usable CA, the previous one stays in service.
fn update(
    leaf: &mut Option<Leaf>,
    names: &BTreeSet<String>,
    ca: Option<&Result<Ca, CaError>>,
    domains: &[String],
    now: Timestamp,
) -> Result<(), String> {
    if !ca::permits(domains, names) {
        *leaf = None;
        return Err("the host is outside --local-ca-domains".to_owned());
    }

    let Some(ca) = ca else { return Ok(()) };
    let ca = ca.as_ref().map_err(ToString::to_string)?;
    let is_current = |leaf: &Leaf| leaf.issuer == ca.subject && leaf.names.is_superset(names) && !leaf.is_due(now);
    if !names.is_empty() && !leaf.as_ref().is_some_and(is_current) {
        *leaf = Some(ca.issue(names, now).map_err(|error| error.to_string())?);
    }
    Ok(())
}

/// Returns the subject alternative names that a host needs. Clients reach the default host by IP.
fn names(snapshot: &Snapshot, host: &Host) -> BTreeSet<String> {
    match host {
        Host::Exact(name) => [name.clone()].into(),
        Host::SingleLabelWildcard(domain) | Host::SuffixWildcard(domain) => [format!("*.{domain}")].into(),
        Host::Any => {
            let node_ips = snapshot.nodes.values().flat_map(|node| node.ips.iter().chain(&node.internal_ips));
            node_ips.chain(&snapshot.virtual_ip).cloned().collect()
        }
    }
}

/// Returns the certificates that a previous leader has issued.
fn restore(published: &Store<Secret>) -> BTreeMap<Host, Leaf> {
    let virtual_hosts = published.values().filter_map(|stored| secret::decode(stored).ok());
    let leaves = virtual_hosts.filter_map(|it| Some((it.host, Leaf::of(it.certificates.first()?)?)));
    leaves.filter(|(_, leaf)| leaf.issuer.contains(ca::NAME_PREFIX)).collect()
}

fn export_write(snapshot: &Snapshot, ca: &Result<Ca, CaError>) -> Option<Write> {
    let mut data = BTreeMap::new();
    let problem = match ca {
        Ok(ca) => {
            data.insert(ca::CERTIFICATE_KEY.to_owned(), ca.certificate.clone());
            ca.constraint_mismatch(&snapshot.settings.local_ca_domains)
        }
        Err(error) => Some(error.to_string()),
    };
    data.extend(problem.clone().map(|problem| (PROBLEM_KEY.to_owned(), problem)));

    let current = snapshot.config_maps.get(&export_key());
    if current.is_some_and(|current| (**current).as_ref() == Ok(&data)) {
        return None;
    }
    if let Some(problem) = problem {
        tracing::warn!("{problem}");
    }

    let ObjectKey { namespace, name } = export_key();
    let metadata = ObjectMeta { namespace: Some(namespace), name: Some(name), ..ObjectMeta::default() };
    let desired = ConfigMap { metadata, data: Some(data), ..ConfigMap::default() };
    Some(if current.is_some() { Write::replace(&desired) } else { Write::create::<ConfigMap>(json!(desired)) })
}

fn is_requested(snapshot: &Snapshot, translation: &Translation) -> bool {
    let labels = snapshot.namespace_labels.get(&ObjectKey::new("", EXPORT_NAMESPACE));
    !translation.local_certificate_requests.is_empty()
        || labels.is_some_and(|labels| labels.contains_key(REQUEST_LABEL))
}

fn secret_key() -> ObjectKey {
    ObjectKey::new(SECRET_NAMESPACE, NAME)
}

fn export_key() -> ObjectKey {
    ObjectKey::new(EXPORT_NAMESPACE, NAME)
}
