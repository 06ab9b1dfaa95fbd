//! BackendTLSPolicy: the TLS settings of connections to a Service, and the policy's status.
//!
//! A policy for a port takes precedence over one for the whole Service. Among policies with the same target the oldest wins,
//! even if it is invalid. Its backends then get no requests, so that they never get cleartext.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{BackendTls, BackendTrust};
use jiff::Timestamp;
use rustls::pki_types::DnsName;
use serde_json::{Value, json};

use super::{
    Problem, Translation,
    conditions::{self, Condition},
    references::{CaSource, References},
    route::{Route, summarize},
    source::Source,
};
use crate::{
    CONTROLLER_NAME,
    api::{
        GROUP,
        gateway::Reference,
        items,
        policy::{BackendTlsPolicy, BackendTlsPolicySpec, SubjectAltName},
    },
    snapshot::Port,
    writes::Write,
};

/// The CRD's limit on `status.ancestors`.
const MAX_ANCESTORS: usize = 16;

/// All BackendTLSPolicies.
pub struct Policies<'a> {
    references: &'a References<'a>,
    /// Oldest first.
    policies: Vec<Policy<'a>>,
    /// Indices into `policies`.
    winners: BTreeMap<Target<'a>, usize>,
}

/// A Service, and optionally the name of one of its ports.
type Target<'a> = (ObjectKey, Option<&'a str>);

struct Policy<'a> {
    object: &'a BackendTlsPolicy,
    source: Arc<Source>,
    /// Computed on first use, so that the CAs of another controller's policy are not watched.
    validation: OnceCell<Validation>,
}

struct Validation {
    settings: Result<BackendTls, Problem>,
    unresolved: Vec<Problem>,
}

impl<'a> Policies<'a> {
    pub fn new(references: &'a References<'a>) -> Self {
        let objects = references.snapshot().backend_tls_policies.values();
        let mut policies: Vec<_> = objects
            .map(|object| Policy { object, source: Source::of(&**object), validation: OnceCell::new() })
            .collect();
        policies.sort_by(|one, other| one.source.cmp(&other.source));

        let mut winners = BTreeMap::new();
        for (index, policy) in policies.iter().enumerate() {
            for target in policy.targets() {
                winners.entry(target).or_insert(index);
            }
        }
        Self { references, policies, winners }
    }

    /// Returns the settings for a Service's TCP port, or `None` if no policy applies. Fails if the policy is invalid.
    pub fn settings(&self, service: &ObjectKey, port: u16) -> Result<Option<BackendTls>, Problem> {
        let name =
            self.ports(service).iter().find(|entry| entry.number == port).and_then(|entry| entry.name.as_deref());
        let winner = [name, None].into_iter().find_map(|section| self.winners.get(&(service.clone(), section)));
        let Some(policy) = winner.map(|index| &self.policies[*index]) else { return Ok(None) };

        // The details stay in the policy's status, because the route may be in another namespace.
        let invalid = |_| {
            let message = format!("{} of Service {service} is not accepted; see its status", policy.source);
            Problem::new("InvalidBackendTLSPolicy", message)
        };
        policy.validation(self.references).settings.clone().map(Some).map_err(invalid)
    }

    fn ports(&self, service: &ObjectKey) -> &'a [Port] {
        self.references.service(service).map_or(&[], |service| &service.tcp)
    }

    /// Replaces this controller's entries in each policy's `status.ancestors`. An ancestor is a Gateway with a route to a
    /// Service that the policy targets.
    pub fn update_statuses(&self, routes: &[Route<'_>], now: Timestamp, output: &mut Translation) {
        if self.policies.is_empty() {
            return;
        }

        let mut gateways = BTreeMap::<&ObjectKey, BTreeSet<&ObjectKey>>::new();
        for route in routes {
            for parent in route.active_parents().filter(|parent| parent.is_attached()) {
                for service in &route.policy_targets {
                    gateways.entry(service).or_default().insert(&parent.gateway().owner.source.key);
                }
            }
        }

        for (index, policy) in self.policies.iter().enumerate() {
            let mut ancestors = BTreeMap::<&ObjectKey, Vec<Problem>>::new();
            for target in policy.targets() {
                for gateway in gateways.get(&target.0).into_iter().flatten() {
                    ancestors.entry(gateway).or_default().extend(self.target_problem(index, &target));
                }
            }
            output.writes.extend(policy.update_status(&ancestors, self.references, now));
        }
    }

    /// Returns the reason that the policy at `index` does not apply to one of its targets.
    fn target_problem(&self, index: usize, target: &Target<'a>) -> Option<Problem> {
        let (service, section) = target;
        if let Some(name) = section
            && self.ports(service).iter().all(|port| port.name.as_deref() != Some(name))
        {
            return Some(Problem::new("TargetNotFound", format!("Service {service} has no TCP port {name:?}")));
        }

        let winner = &self.policies[*self.winners.get(target).filter(|winner| **winner != index)?];
        Some(Problem::new("Conflicted", format!("{} takes precedence for Service {service}", winner.source)))
    }
}

impl<'a> Policy<'a> {
    /// Omits other kinds, and the references to other namespaces that `v1alpha2` allows.
    fn targets(&self) -> impl Iterator<Item = Target<'a>> {
        let namespace = self.source.namespace();
        let is_local_service = move |object: &Reference| {
            object.is("", "Service") && object.namespace.as_deref().is_none_or(|other| other == namespace)
        };
        let targets = self.object.spec.targets().filter(move |target| is_local_service(&target.object));
        targets.map(move |target| (ObjectKey::new(namespace, &target.object.name), target.section_name.as_deref()))
    }

    fn validation(&self, references: &References<'_>) -> &Validation {
        self.validation.get_or_init(|| {
            let spec = &self.object.spec;
            let mut bundle = String::new();
            let mut unresolved = Vec::new();
            for reference in &spec.validation.ca_certificate_refs {
                match load_ca(self.source.namespace(), reference, references) {
                    Ok(certificates) => bundle.push_str(&certificates),
                    Err(problem) => unresolved.push(problem),
                }
            }
            Validation { settings: convert(spec, bundle), unresolved }
        })
    }

    /// `ancestors` has the problems of the targets that each Gateway leads to.
    fn update_status(
        &self,
        ancestors: &BTreeMap<&ObjectKey, Vec<Problem>>,
        references: &References<'_>,
        now: Timestamp,
    ) -> Option<Write> {
        let current = items(&self.object.status["ancestors"]);
        let is_own = |entry: &Value| entry["controllerName"] == CONTROLLER_NAME;
        let capacity = MAX_ANCESTORS.saturating_sub(current.iter().filter(|entry| !is_own(entry)).count());

        let desired = ancestors.iter().take(capacity).map(|(gateway, problems)| {
            let Validation { settings, unresolved } = self.validation(references);
            let conditions = vec![
                Condition::unless("Accepted", summarize(problems).as_ref().or(settings.as_ref().err())),
                Condition::unless("ResolvedRefs", summarize(unresolved).as_ref()),
            ];

            let reference =
                json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name});
            let old = current.iter().find(|entry| is_own(entry) && entry["ancestorRef"] == reference);
            let old = old.map_or(&Value::Null, |entry| &entry["conditions"]);
            let conditions = conditions::merge(old, conditions, self.source.generation, now);
            json!({"ancestorRef": reference, "controllerName": CONTROLLER_NAME, "conditions": conditions})
        });

        let ancestors = conditions::replace_own(current, desired.collect(), is_own, "ancestorRef");
        (ancestors != current).then(|| Write::patch_served_status(self.object, json!({"ancestors": ancestors})))
    }
}

fn load_ca(namespace: &str, reference: &Reference, references: &References<'_>) -> Result<String, Problem> {
    let kind = if reference.is("", "ConfigMap") {
        CaSource::ConfigMap
    } else if reference.is("", "Secret") {
        CaSource::Secret
    } else {
        let kind = reference.kind.as_deref().unwrap_or_default();
        let message = format!("caCertificateRef {kind} {} is not a core ConfigMap or Secret", reference.name);
        return Err(Problem::new("InvalidKind", message));
    };

    let bundle = references.ca_bundle(kind, &ObjectKey::new(namespace, &reference.name));
    bundle.map_err(|error| Problem::new("InvalidCACertificateRef", error.to_string()))
}

/// `bundle` has the certificates of the valid `caCertificateRefs`.
fn convert(spec: &BackendTlsPolicySpec, bundle: String) -> Result<BackendTls, Problem> {
    let validation = &spec.validation;
    spec.unsupported.check("spec").and(validation.unsupported.check("spec.validation")).map_err(invalid)?;
    if !spec.options.is_empty() {
        return Err(invalid("spec.options is not supported"));
    }
    if DnsName::try_from(validation.hostname.as_str()).is_err() {
        return Err(invalid(format!("the hostname {:?} is not a DNS name", validation.hostname)));
    }

    let trust = match (validation.well_known_ca_certificates.as_str(), validation.ca_certificate_refs.is_empty()) {
        ("System", true) => BackendTrust::System,
        ("", false) if bundle.is_empty() => {
            return Err(Problem::new("NoValidCACertificate", "none of the caCertificateRefs is valid"));
        }
        ("", false) => BackendTrust::Bundle(bundle),
        ("", true) | (_, false) => {
            return Err(invalid("exactly one of caCertificateRefs and wellKnownCACertificates must be set"));
        }
        (other, true) => return Err(invalid(format!("wellKnownCACertificates {other:?} is not supported"))),
    };

    Ok(BackendTls {
        server_name: Some(validation.hostname.clone()),
        trust: Some(trust),
        subject_alt_names: validation.subject_alt_names.iter().map(convert_name).collect::<Result<_, _>>()?,
        client_certificate: None,
    })
}

fn convert_name(name: &SubjectAltName) -> Result<String, Problem> {
    match name.r#type.as_str() {
        "Hostname" => Ok(name.hostname.clone()),
        "URI" => Ok(name.uri.clone()),
        other => Err(invalid(format!("the subjectAltName type {other} is not supported"))),
    }
}

fn invalid(message: impl ToString) -> Problem {
    Problem::new("Invalid", message.to_string())
}
