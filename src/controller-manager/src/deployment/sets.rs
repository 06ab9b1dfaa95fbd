//! Replica counts, rollout limits and annotations of a Deployment and its ReplicaSets.

use std::collections::BTreeMap;

use apimachinery::intstr::IntOrString;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, DeploymentSpec, ReplicaSet},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::util::intstr,
};

/// The annotation that holds the revision number.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// The annotation that lists a ReplicaSet's earlier revision numbers after rollbacks.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The annotation that holds the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// Like [`DESIRED_REPLICAS`], plus `maxSurge`.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// The label that distinguishes the Pods of different templates.
pub const TEMPLATE_HASH: &str = "pod-template-hash";

/// Deployment annotations that are not copied to ReplicaSets.
const NOT_INHERITED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// Maximum length of the revision history annotation.
const MAX_HISTORY_LEN: usize = 2000;

/// Returns a copy of the spec, which every stored Deployment has.
pub fn spec(deployment: &Deployment) -> DeploymentSpec {
    deployment.spec.clone().unwrap_or_default()
}

/// Returns the Deployment's `spec.replicas`.
pub fn desired_replicas(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Returns the ReplicaSet's `spec.replicas`.
pub fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Returns the ReplicaSet's `status.availableReplicas`.
pub fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or_default()
}

/// Returns the saturating sum of `of` over `sets`.
pub fn sum<'a>(sets: impl IntoIterator<Item = &'a ReplicaSet>, count: impl Fn(&ReplicaSet) -> i32) -> i32 {
    sets.into_iter().map(count).fold(0, i32::saturating_add)
}

/// Returns whether the strategy is `RollingUpdate` rather than `Recreate`.
pub fn is_rolling_update(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("Recreate")
}

/// Returns `maxSurge` and `maxUnavailable` as Pod counts.
pub fn rollout_limits(deployment: &Deployment) -> (i32, i32) {
    if !is_rolling_update(deployment) {
        return (0, 0);
    }

    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let desired_replicas = desired_replicas(deployment);
    let surge = scaled(rolling.and_then(|rolling| rolling.max_surge.as_ref()), desired_replicas, true);
    let unavailable = scaled(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()), desired_replicas, false);
    match (surge, unavailable) {
        // If both round to zero, allow one unavailable Pod so that the rollout can progress.
        (0, 0) => (0, 1),
        (surge, unavailable) => (surge, unavailable.min(desired_replicas)),
    }
}

/// Returns `spec.replicas` plus `maxSurge`.
pub fn max_replicas(deployment: &Deployment) -> i32 {
    desired_replicas(deployment).saturating_add(rollout_limits(deployment).0)
}

/// Resolves an integer or a percentage of `total`. The default is 25%.
pub fn scaled(value: Option<&intstr::IntOrString>, total: i32, round_up: bool) -> i32 {
    let value = match value {
        Some(intstr::IntOrString::Int(number)) => IntOrString::Int(*number),
        Some(intstr::IntOrString::String(text)) => IntOrString::String(text.clone()),
        None => IntOrString::String("25%".to_owned()),
    };
    let scaled = value.scaled(total.into(), round_up).unwrap_or_default();
    i32::try_from(scaled.max(0)).unwrap_or(i32::MAX)
}

/// Returns the creation timestamp.
pub fn created(set: &ReplicaSet) -> Option<Timestamp> {
    set.metadata.creation_timestamp.as_ref().map(|time| time.0)
}

/// Orders by creation timestamp, then by name.
pub fn by_age(a: &ReplicaSet, b: &ReplicaSet) -> std::cmp::Ordering {
    (created(a), &a.metadata.name).cmp(&(created(b), &b.metadata.name))
}

/// Returns whether two templates are equal, ignoring the `pod-template-hash` label.
pub fn same_template(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let without_hash = |template: &PodTemplateSpec| {
        let mut template = template.clone();
        if let Some(labels) = template.metadata.as_mut().and_then(|metadata| metadata.labels.as_mut()) {
            labels.remove(TEMPLATE_HASH);
        }
        template
    };
    without_hash(a) == without_hash(b)
}

/// Looks up an annotation.
pub fn annotation<'a>(annotations: Option<&'a BTreeMap<String, String>>, name: &str) -> Option<&'a str> {
    annotations?.get(name).map(String::as_str)
}

/// Parses an integer annotation of a ReplicaSet.
pub fn int_annotation(set: &ReplicaSet, name: &str) -> Option<i32> {
    annotation(set.metadata.annotations.as_ref(), name)?.parse().ok()
}

/// Returns the ReplicaSet's revision, or 0 if it has none.
pub fn revision(set: &ReplicaSet) -> i64 {
    let text = annotation(set.metadata.annotations.as_ref(), REVISION);
    text.and_then(|revision| revision.parse().ok()).unwrap_or_default()
}

/// Returns the annotations for the newest ReplicaSet: those inherited from the Deployment and a revision of at least
/// `revision`. On a rollback, the previous revision moves to the history annotation.
pub fn annotations_of_newest(deployment: &Deployment, set: &ReplicaSet, revision: i64) -> BTreeMap<String, String> {
    let mut annotations = set.metadata.annotations.clone().unwrap_or_default();
    let inherited = deployment.metadata.annotations.iter().flatten();
    let inherited = inherited.filter(|(name, _)| !NOT_INHERITED.contains(&name.as_str()));
    annotations.extend(inherited.map(|(name, value)| (name.clone(), value.clone())));

    if self::revision(set) < revision {
        let previous = annotations.insert(REVISION.to_owned(), revision.to_string());
        if let Some(previous) = previous {
            let history = annotations.remove(REVISION_HISTORY).unwrap_or_default();
            annotations.insert(REVISION_HISTORY.to_owned(), append_history(&history, &previous));
        }
    }
    annotations
}

/// Appends a revision to the history annotation, dropping the oldest entries to stay within the length limit.
fn append_history(history: &str, revision: &str) -> String {
    let mut revisions: Vec<&str> = history.split(',').filter(|text| !text.is_empty()).collect();
    revisions.push(revision);
    let length = |revisions: &[&str]| revisions.iter().map(|text| text.len() + 1).sum::<usize>().saturating_sub(1);
    while length(&revisions) > MAX_HISTORY_LEN && revisions.len() > 1 {
        revisions.remove(0);
    }
    revisions.join(",")
}
