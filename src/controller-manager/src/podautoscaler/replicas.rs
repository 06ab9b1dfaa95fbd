//! The HPA replica calculator.
//!
//! The basic rule is `ceil(replicas × measured / target)`. A ratio within the tolerance causes no change, and Pods that
//! lack metrics or are still starting are counted so as to dampen the change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use apimachinery::{pod_resources, quantity::Quantity};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::json;

use crate::pods;

/// The period after a Pod starts during which its CPU usage may reflect startup rather than load.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_mins(5);
/// A Pod whose last transition to unready was this soon after its start has never been ready.
const INITIAL_READINESS: SignedDuration = SignedDuration::from_secs(30);

/// One Pod's metric value.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    /// The value in milli-units.
    pub value: i64,
    /// The end of the sampling window.
    pub at: Timestamp,
    /// The length of the sampling window.
    pub window: SignedDuration,
}

/// Samples by Pod name.
pub type Samples = BTreeMap<String, Sample>;

/// The relative deviation from the target that does not cause scaling.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Tolerance {
    /// Tolerance below the target.
    pub down: f64,
    /// Tolerance above the target.
    pub up: f64,
}

impl Tolerance {
    fn covers(self, ratio: f64) -> bool {
        1.0 - self.down <= ratio && ratio <= 1.0 + self.up
    }
}

/// The current state of the scale target.
#[derive(Debug, Clone, Copy)]
pub struct TargetState<'a> {
    /// The scale's `spec.replicas`.
    pub spec_replicas: i32,
    /// The scale's `status.replicas`.
    pub status_replicas: i32,
    /// The Pods that match the scale's selector.
    pub pods: &'a [Arc<Pod>],
    /// The HPA's tolerances.
    pub tolerance: Tolerance,
    /// The current time.
    pub now: Timestamp,
}

/// A replica count computed from one metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Proposal {
    /// The proposed count.
    pub replicas: i32,
    /// The metric's value or its average per Pod, in milli-units.
    pub value: i64,
    /// The average utilization as a percentage of requests, for utilization targets.
    pub percent: Option<i32>,
}

/// Computes replicas for a utilization target: usage as a percentage of the requests of the Pods, or of one
/// `container`.
///
/// # Errors
/// Fails if there are no Pods or usable samples, or if a resource request is missing.
pub fn by_utilization(
    observed: TargetState<'_>,
    samples: Samples,
    resource: &str,
    container: Option<&str>,
    target_percent: i32,
) -> Result<Proposal, String> {
    let groups = PodGroups::of(observed, &samples, Some(resource))?;
    let samples = groups.ready_values(samples)?;
    let requests = requests(observed.pods, resource, container)?;
    let first = utilization(&samples, &requests, target_percent)?;
    let full = i64::from(target_percent.max(100));
    let missing = |pod: &str| requests.get(pod).copied().unwrap_or_default().saturating_mul(full) / 100;
    let recompute =
        |values: &BTreeMap<String, i64>| utilization(values, &requests, target_percent).map(|found| found.ratio);
    let replicas = groups.replicas_for_ratio(observed, first.ratio, samples, missing, recompute)?;
    Ok(Proposal { replicas, value: first.average, percent: Some(first.percent) })
}

/// Computes replicas for a target average per Pod, in milli-units. `resource` is set for resource metrics.
///
/// # Errors
/// Fails if there are no Pods or usable samples.
pub fn by_average(
    observed: TargetState<'_>,
    samples: Samples,
    resource: Option<&str>,
    target: i64,
) -> Result<Proposal, String> {
    let groups = PodGroups::of(observed, &samples, resource)?;
    let samples = groups.ready_values(samples)?;
    let average = |values: &BTreeMap<String, i64>| {
        let sum = values.values().fold(0_i64, |sum, value| sum.saturating_add(*value));
        sum / i64::try_from(values.len().max(1)).unwrap_or(i64::MAX)
    };
    let value = average(&samples);
    let recompute = |values: &BTreeMap<String, i64>| Ok(to_f64(average(values)) / to_f64(target));
    let replicas =
        groups.replicas_for_ratio(observed, to_f64(value) / to_f64(target), samples, |_| target, recompute)?;
    Ok(Proposal { replicas, value, percent: None })
}

/// Computes replicas for a target on a single value, in milli-units. When scaling from zero, the ratio alone gives the
/// count.
///
/// # Errors
/// Fails if scaling is needed and the selector matches no Pods.
pub fn by_value(observed: TargetState<'_>, value: i64, target: i64) -> Result<Proposal, String> {
    let ratio = to_f64(value) / to_f64(target);
    let replicas = if observed.spec_replicas == 0 {
        ceil(ratio)
    } else if observed.tolerance.covers(ratio) {
        observed.spec_replicas
    } else if observed.pods.is_empty() {
        return Err(
            "unable to calculate ready pods: no pods returned by selector while calculating replica count".into()
        );
    } else {
        let ready = observed.pods.iter().filter(|pod| pods::phase(pod) == "Running" && pods::is_ready(pod)).count();
        ceil(ratio * count(ready))
    };
    Ok(Proposal { replicas, value, percent: None })
}

/// Computes replicas so that each Pod's share of a single value is `target`, in milli-units.
pub fn by_share(observed: TargetState<'_>, value: i64, target: i64) -> Proposal {
    let status_replicas = f64::from(observed.status_replicas);
    let within_tolerance = observed.tolerance.covers(to_f64(value) / (to_f64(target) * status_replicas));
    let replicas = if within_tolerance { observed.status_replicas } else { ceil(to_f64(value) / to_f64(target)) };
    let share = if observed.status_replicas == 0 { value } else { to_i64((to_f64(value) / status_replicas).ceil()) };
    Proposal { replicas, value: share, percent: None }
}

/// Pods grouped by whether their samples are usable, as in upstream's `groupPods`.
#[derive(Debug, Default)]
struct PodGroups {
    ready: usize,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
    ignored: BTreeSet<String>,
}

impl PodGroups {
    fn of(observed: TargetState<'_>, samples: &Samples, resource: Option<&str>) -> Result<Self, String> {
        if observed.pods.is_empty() {
            return Err("no pods returned by selector while calculating replica count".into());
        }

        let mut groups = Self::default();
        for pod in observed.pods {
            let name = pod.metadata.name.clone().unwrap_or_default();
            let sample = samples.get(&name);
            if pods::is_deleting(pod) || pods::phase(pod) == "Failed" {
                groups.ignored.insert(name);
            } else if pods::phase(pod) == "Pending" {
                groups.unready.insert(name);
            } else if let Some(sample) = sample {
                if resource == Some("cpu") && is_starting(pod, sample, observed.now) {
                    groups.unready.insert(name);
                } else {
                    groups.ready += 1;
                }
            } else {
                groups.missing.insert(name);
            }
        }

        Ok(groups)
    }

    /// Returns the values of all Pods that are neither ignored nor unready.
    fn ready_values(&self, samples: Samples) -> Result<BTreeMap<String, i64>, String> {
        let counts = |name: &String| !self.ignored.contains(name) && !self.unready.contains(name);
        let values: BTreeMap<_, _> =
            samples.into_iter().filter(|(name, _)| counts(name)).map(|(name, sample)| (name, sample.value)).collect();
        if values.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".into());
        }
        Ok(values)
    }

    /// Returns the replica count for `ratio`. If Pods are unready or lack metrics, the ratio is recomputed
    /// conservatively: they count as zero when scaling up, and those without metrics count as `missing(pod)` when
    /// scaling down.
    fn replicas_for_ratio(
        &self,
        observed: TargetState<'_>,
        ratio: f64,
        mut values: BTreeMap<String, i64>,
        missing: impl Fn(&str) -> i64,
        recompute: impl Fn(&BTreeMap<String, i64>) -> Result<f64, String>,
    ) -> Result<i32, String> {
        let scale_up_with_unready = !self.unready.is_empty() && ratio > 1.0;
        if !scale_up_with_unready && self.missing.is_empty() {
            return Ok(if observed.tolerance.covers(ratio) {
                observed.spec_replicas
            } else {
                ceil(ratio * count(self.ready))
            });
        }

        if ratio < 1.0 {
            values.extend(self.missing.iter().map(|name| (name.clone(), missing(name))));
        } else if ratio > 1.0 {
            values.extend(self.missing.iter().map(|name| (name.clone(), 0)));
        }

        if scale_up_with_unready {
            values.extend(self.unready.iter().map(|name| (name.clone(), 0)));
        }

        let new_ratio = recompute(&values)?;
        let replicas = ceil(new_ratio * count(values.len()));
        let direction_flipped = (ratio < 1.0 && new_ratio > 1.0) || (ratio > 1.0 && new_ratio < 1.0);
        let contradicts_ratio = (new_ratio < 1.0 && replicas > observed.spec_replicas)
            || (new_ratio > 1.0 && replicas < observed.spec_replicas);
        Ok(if observed.tolerance.covers(new_ratio) || direction_flipped || contradicts_ratio {
            observed.spec_replicas
        } else {
            replicas
        })
    }
}

/// Returns whether the Pod's CPU sample must be discarded because the Pod is initializing or has never been ready.
fn is_starting(pod: &Pod, sample: &Sample, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
    let (Some(ready), Some(started)) = (pods::condition(pod, "Ready"), started) else { return true };
    let changed = ready.last_transition_time.as_ref().map_or(Timestamp::MIN, |time| time.0);
    let unready = ready.status == "False";
    if started.saturating_add(CPU_INITIALIZATION).unwrap_or(Timestamp::MAX) > now {
        unready || sample.at < changed.saturating_add(sample.window).unwrap_or(Timestamp::MAX)
    } else {
        unready && started.saturating_add(INITIAL_READINESS).unwrap_or(Timestamp::MAX) > changed
    }
}

struct Utilization {
    ratio: f64,
    percent: i32,
    average: i64,
}

fn utilization(
    values: &BTreeMap<String, i64>,
    requests: &BTreeMap<String, i64>,
    target_percent: i32,
) -> Result<Utilization, String> {
    let known = values.iter().filter_map(|(pod, value)| Some((*value, *requests.get(pod)?)));
    let (used, requested, pods) = known.fold((0_i64, 0_i64, 0_i64), |(used, requested, pods), (value, request)| {
        (used.saturating_add(value), requested.saturating_add(request), pods + 1)
    });
    if requested == 0 {
        return Err("no metrics returned matched known pods".into());
    }
    let percent = i32::try_from(used.saturating_mul(100) / requested).unwrap_or(i32::MAX);
    Ok(Utilization { ratio: f64::from(percent) / f64::from(target_percent), percent, average: used / pods.max(1) })
}

/// Returns each Pod's request for a resource, in milli-units.
fn requests(pods: &[Arc<Pod>], resource: &str, container: Option<&str>) -> Result<BTreeMap<String, i64>, String> {
    let of = |pod: &Arc<Pod>| {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let request = if container.is_none() && has_pod_level_requests(pod) {
            let all = pod_resources::total(&json!(**pod), "requests");
            let found = all.get(resource).map(Quantity::milli_value);
            found.ok_or_else(|| format!("missing pod-level request for {resource} in Pod {name}"))?
        } else {
            containers_request(pod, &name, resource, container)?
        };
        Ok((name, request))
    };
    pods.iter().map(of).collect()
}

fn has_pod_level_requests(pod: &Pod) -> bool {
    let resources = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let mut names =
        resources.into_iter().flat_map(|resources| resources.requests.iter().flatten()).map(|(name, _)| name);
    names.any(|name| matches!(name.as_str(), "cpu" | "memory") || name.starts_with("hugepages-"))
}

fn containers_request(pod: &Pod, name: &str, resource: &str, container: Option<&str>) -> Result<i64, String> {
    let Some(spec) = &pod.spec else { return Ok(0) };
    let sidecars =
        spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let mut chosen = spec
        .containers
        .iter()
        .chain(sidecars)
        .filter(|spec_container| container.is_none_or(|name| spec_container.name == name));

    let request = |spec_container: &Container| {
        let requests = spec_container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let found = requests
            .and_then(|requests| requests.get(resource))
            .and_then(|quantity| quantity.0.parse::<Quantity>().ok());
        let missing = || format!("missing request for {resource} in container {} of Pod {name}", spec_container.name);
        found.map(|quantity| quantity.milli_value()).ok_or_else(missing)
    };

    match container {
        Some(container) => {
            request(chosen.next().ok_or_else(|| format!("container {container} not found in Pod {name}"))?)
        }
        None => chosen.try_fold(0_i64, |sum, spec_container| Ok(sum.saturating_add(request(spec_container)?))),
    }
}

#[expect(clippy::cast_precision_loss, reason = "a ratio of two measurements needs no more precision than a float has")]
fn to_f64(value: i64) -> f64 {
    value as f64
}

#[expect(clippy::cast_precision_loss, reason = "pod counts are exact in an f64")]
fn count(pods: usize) -> f64 {
    pods as f64
}

#[expect(clippy::cast_possible_truncation, reason = "saturation is intended")]
fn to_i64(value: f64) -> i64 {
    value as i64
}

#[expect(clippy::cast_possible_truncation, reason = "saturation is intended")]
fn ceil(value: f64) -> i32 {
    value.ceil() as i32
}

#[cfg(test)]
#[path = "replicas_test.rs"]
mod tests;
