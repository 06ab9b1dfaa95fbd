//! Predicates on a Job's Pods, and construction of new ones.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{ContainerStatus, EnvVar, EnvVarSource, ObjectFieldSelector, Pod},
};

use super::{policy, workload};
use crate::{framework::controller_ref, pods};

/// The tracking finalizer, which keeps a Pod until the Job has counted it.
pub const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The label and annotation that hold a Pod's completion index.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The annotation that counts the index's earlier failures.
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// The annotation that counts the index's earlier failures ignored by the Pod failure policy.
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// The environment variable that exposes the completion index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

/// Returns whether `completionMode` is `Indexed`.
pub fn is_indexed(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.completion_mode.as_deref()) == Some("Indexed")
}

/// Returns `spec.completions`, or `i32::MAX` if it is not set.
pub fn completions(job: &Job) -> i32 {
    job.spec.as_ref().and_then(|spec| spec.completions).unwrap_or(i32::MAX)
}

/// Returns `spec.backoffLimitPerIndex`.
pub fn backoff_limit_per_index(job: &Job) -> Option<i32> {
    job.spec.as_ref().and_then(|spec| spec.backoff_limit_per_index)
}

/// Returns whether a terminating Pod is replaced only after it has failed.
pub fn replaces_only_failed(job: &Job) -> bool {
    let Some(spec) = &job.spec else { return false };
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Returns whether the Pod still has the tracking finalizer.
pub fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Returns the Pod's UID, or an empty string.
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns the Pod's completion index, if it is within the Job's range.
pub fn index(job: &Job, pod: &Pod) -> Option<i32> {
    let index = annotation(pod, INDEX)?.parse().ok()?;
    (0..completions(job)).contains(&index).then_some(index)
}

fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Returns whether the Pod has a valid index or the Job is not indexed.
pub fn has_valid_index(job: &Job, pod: &Pod) -> bool {
    !is_indexed(job) || index(job, pod).is_some()
}

/// Returns whether the phase is `Succeeded`.
pub fn has_succeeded(pod: &Pod) -> bool {
    pods::phase(pod) == "Succeeded"
}

/// Returns whether the Pod has failed. A terminating Pod counts as failed unless the Job replaces only failed Pods.
pub fn has_failed(job: &Job, pod: &Pod) -> bool {
    match pods::phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => pods::is_deleting(pod) && !replaces_only_failed(job),
    }
}

/// Returns the counted and the ignored failures of the index before this Pod.
pub fn failures(pod: &Pod) -> (i32, i32) {
    let count = |name| annotation(pod, name).and_then(|count| count.parse().ok()).unwrap_or_default();
    (count(FAILURES), count(IGNORED_FAILURES))
}

/// Returns all failures of the index, including this Pod's.
pub fn total_failures(pod: &Pod) -> i32 {
    let (counted, ignored) = failures(pod);
    counted.saturating_add(ignored).saturating_add(1)
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
}

/// Returns when the Pod's last container terminated. Falls back to when the Pod became unready, was deleted or was
/// created.
pub fn finished_at(pod: &Pod) -> Option<Timestamp> {
    let finish_times = statuses(pod).map(|status| {
        let terminated = status.state.as_ref().and_then(|state| state.terminated.as_ref());
        terminated.and_then(|terminated| terminated.finished_at.as_ref()).map(|time| time.0)
    });
    let by_containers =
        finish_times.collect::<Option<Vec<_>>>().and_then(|finish_times| finish_times.into_iter().max());
    let unready = || {
        let ready = pods::condition(pod, "Ready").filter(|condition| condition.status == "False");
        ready.and_then(|condition| condition.last_transition_time.as_ref()).map(|time| time.0)
    };

    let deleted = || {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or_default();
        let deleted = pod.metadata.deletion_timestamp.as_ref()?.0;
        deleted.checked_sub(SignedDuration::from_secs(grace)).ok()
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    by_containers.or_else(unready).or_else(deleted).or_else(created)
}

/// Returns the total restart count of the Pod's containers and init containers.
pub fn restarts(pod: &Pod) -> i32 {
    let init_statuses = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    statuses(pod).chain(init_statuses).map(|status| status.restart_count).fold(0, i32::saturating_add)
}

/// Builds a Pod for the Job. For an indexed Job, `replaced` is the previous failed Pod of `index`.
pub fn build(job: &Job, index: Option<i32>, replaced: Option<&Pod>) -> Pod {
    let name = job.metadata.name.as_deref().unwrap_or_default();
    let template = job.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let mut pod = pods::from_template(&template, name, controller_ref(job));
    workload::name_databases(job, &mut pod);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }

    let Some(index) = index else { return pod };
    pod.metadata.generate_name = Some(format!("{}-{index}-", truncate_name(name, index)));
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), index.to_string());
    if backoff_limit_per_index(job).is_some() {
        let (counted, ignored) = failures_after(job, replaced);
        annotations.insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            annotations.insert(IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }

    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), index.to_string());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{name}-{index}"));
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let environment = container.env.get_or_insert_default();
        if !environment.iter().any(|variable| variable.name == INDEX_VARIABLE) {
            environment.push(index_variable());
        }
    }
    pod
}

/// Truncates the Job name to leave space for the index and the random suffix.
fn truncate_name(name: &str, index: i32) -> &str {
    /// The API server truncates `generateName` to this length.
    const MAX_GENERATE_NAME_LEN: usize = 58;
    let max_len = MAX_GENERATE_NAME_LEN.saturating_sub(index.to_string().len() + 2);
    name.get(..max_len).unwrap_or(name)
}

fn failures_after(job: &Job, replaced: Option<&Pod>) -> (i32, i32) {
    let Some(replaced) = replaced else { return (0, 0) };
    let (counted, ignored) = failures(replaced);
    if policy::counts_as_failure(job, replaced) { (counted + 1, ignored) } else { (counted, ignored + 1) }
}

fn index_variable() -> EnvVar {
    let field = ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{INDEX}']") };
    let source = EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() };
    EnvVar { name: INDEX_VARIABLE.to_owned(), value: None, value_from: Some(source) }
}
