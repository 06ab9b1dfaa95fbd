//! Turns measurements into an HPA's desired replica count and status.

use apimachinery::quantity::{Format, Quantity};
use jiff::Timestamp;
use k8s_openapi::{
    api::autoscaling::v2::{
        ContainerResourceMetricStatus, ExternalMetricStatus, HPAScalingRules, HorizontalPodAutoscaler,
        HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus, MetricTarget,
        MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
    },
    apimachinery::pkg::{api::resource, apis::meta::v1::Time},
};

use super::{
    behavior::{History, ReplicaRange},
    metrics::Measurement,
    replicas::{self, Proposal, TargetState, Tolerance},
    zero::SCALED_TO_ZERO,
};
use crate::framework::format_selector;

/// The default relative deviation from the target that does not cause scaling.
const DEFAULT_TOLERANCE: f64 = 0.1;

/// The result of checking the replica count against the HPA's bounds, before fetching metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BoundsCheck {
    /// The user has scaled the target to zero, which disables autoscaling.
    Disabled,
    /// The count is out of bounds. Scale to this count for this reason.
    Clamp(i32, &'static str),
    /// The count is within bounds, so the metrics decide.
    InBounds,
}

/// Checks `current` against `minReplicas` and `maxReplicas`. `is_scaled_to_zero` is the HPA's `ScaledToZero` condition.
pub fn check_bounds(range: ReplicaRange, is_scaled_to_zero: bool) -> BoundsCheck {
    let ReplicaRange { current, min, max } = range;
    if current == 0 && !is_scaled_to_zero {
        BoundsCheck::Disabled
    } else if current > max {
        BoundsCheck::Clamp(max, "Current number of replicas above Spec.MaxReplicas")
    } else if current < min {
        BoundsCheck::Clamp(min, "Current number of replicas below Spec.MinReplicas")
    } else {
        BoundsCheck::InBounds
    }
}

/// Returns the HPA's scale-down and scale-up tolerances.
pub fn tolerance(hpa: &HorizontalPodAutoscaler) -> Tolerance {
    let behavior = hpa.spec.behavior.as_ref();
    let of = |rules: Option<&HPAScalingRules>| {
        let configured = rules
            .and_then(|rules| rules.tolerance.as_ref())
            .and_then(|configured| configured.0.parse::<Quantity>().ok());
        configured.map_or(DEFAULT_TOLERANCE, |configured| configured.as_f64())
    };
    Tolerance {
        down: of(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        up: of(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
    }
}

/// The replica count proposed by one metric.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricProposal {
    /// The proposed count.
    pub replicas: i32,
    /// The metric's description, as used in conditions and events.
    pub name: String,
    /// The metric's entry in `status.currentMetrics`.
    pub status: MetricStatus,
}

/// A metric that could not be evaluated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricError {
    /// The reason of the event and the condition.
    pub reason: &'static str,
    /// The message of the event and the condition.
    pub message: String,
    /// The message used in the summary of all invalid metrics.
    pub error: String,
}

/// Computes one metric's proposal from its measurement.
///
/// # Errors
/// Fails if the measurement failed or is unusable, or if the metric spec is invalid.
pub fn propose(
    spec: &MetricSpec,
    measured: Result<Measurement, String>,
    observed: TargetState<'_>,
) -> Result<MetricProposal, MetricError> {
    if let Some(source) = &spec.resource {
        let failed = |message: String| MetricError {
            reason: "FailedGetResourceMetric",
            error: format!("failed to get {} resource metric value: {message}", source.name),
            message,
        };
        let (replicas, name, current) =
            propose_for_resource(&source.target, &source.name, None, measured, observed).map_err(failed)?;
        let resource = Some(ResourceMetricStatus { current, name: source.name.clone() });
        return Ok(MetricProposal { replicas, name, status: MetricStatus { resource, ..status("Resource") } });
    }

    if let Some(source) = &spec.container_resource {
        let failed = |message: String| MetricError {
            reason: "FailedGetContainerResourceMetric",
            error: format!("failed to get {} container metric value: {message}", source.container),
            message,
        };

        let (container, target) = (Some(source.container.as_str()), &source.target);
        let (replicas, name, current) =
            propose_for_resource(target, &source.name, container, measured, observed).map_err(failed)?;
        let container = source.container.clone();
        let container_resource = Some(ContainerResourceMetricStatus { container, current, name: source.name.clone() });
        return Ok(MetricProposal {
            replicas,
            name,
            status: MetricStatus { container_resource, ..status("ContainerResource") },
        });
    }

    if let Some(source) = &spec.pods {
        let failed = |message: String| MetricError {
            reason: "FailedGetPodsMetric",
            error: format!("failed to get pods metric value: {message}"),
            message,
        };

        let target = milli(source.target.average_value.as_ref()).unwrap_or_default();
        let proposal = pods_of(measured).and_then(|samples| replicas::by_average(observed, samples, None, target));
        let proposal = proposal.map_err(failed)?;
        let pods = Some(PodsMetricStatus { current: average(proposal, None), metric: source.metric.clone() });
        let name = format!("pods metric {}", source.metric.name);
        return Ok(MetricProposal {
            replicas: proposal.replicas,
            name,
            status: MetricStatus { pods, ..status("Pods") },
        });
    }

    if let Some(source) = &spec.object {
        let metric = &source.metric.name;
        let is_average = source.target.type_ == "AverageValue";
        let failed = |message: String| MetricError {
            reason: "FailedGetObjectMetric",
            error: match is_average {
                true => format!("failed to get object metric value: failed to get {metric} object metric: {message}"),
                false => format!("failed to get object metric value: {message}"),
            },
            message,
        };

        let value = measured.and_then(value_of);
        let (proposal, current) = propose_for_value(&source.target, value, observed, "object").map_err(failed)?;
        let name = if is_average {
            format!("external metric {metric}({})", format_selector(source.metric.selector.as_ref()))
        } else {
            format!("{} metric {metric}", source.described_object.kind)
        };

        let described_object = source.described_object.clone();
        let object = Some(ObjectMetricStatus { current, described_object, metric: source.metric.clone() });
        return Ok(MetricProposal {
            replicas: proposal.replicas,
            name,
            status: MetricStatus { object, ..status("Object") },
        });
    }

    if let Some(source) = &spec.external {
        let metric = &source.metric.name;
        let failed = |message: String| MetricError {
            reason: "FailedGetExternalMetric",
            error: match (&source.target.average_value, &source.target.value) {
                (Some(_), _) => format!(
                    "failed to get {metric} external metric value: failed to get {metric} external metric: {message}"
                ),
                (_, Some(_)) => format!(
                    "failed to get {metric} external metric value: failed to get external metric {metric}: {message}"
                ),
                (None, None) => format!("failed to get {metric} external metric value: {message}"),
            },
            message,
        };
        let (proposal, current) =
            propose_for_value(&source.target, measured.and_then(value_of), observed, "external").map_err(failed)?;
        let name = format!("external metric {metric}({})", format_selector(source.metric.selector.as_ref()));
        let external = Some(ExternalMetricStatus { current, metric: source.metric.clone() });
        return Ok(MetricProposal {
            replicas: proposal.replicas,
            name,
            status: MetricStatus { external, ..status("External") },
        });
    }

    let message = format!("unknown metric source type {:?}", spec.type_);
    Err(MetricError { reason: "InvalidMetricSourceType", error: message.clone(), message })
}

fn status(kind: &str) -> MetricStatus {
    MetricStatus { type_: kind.to_owned(), ..MetricStatus::default() }
}

fn propose_for_resource(
    target: &MetricTarget,
    resource: &str,
    container: Option<&str>,
    measured: Result<Measurement, String>,
    observed: TargetState<'_>,
) -> Result<(i32, String, MetricValueStatus), String> {
    let failed = |error: String| format!("failed to get {resource} utilization: {error}");
    if let Some(target) = milli(target.average_value.as_ref()) {
        let proposal =
            pods_of(measured).and_then(|samples| replicas::by_average(observed, samples, Some(resource), target));
        let proposal = proposal.map_err(failed)?;
        Ok((proposal.replicas, format!("{resource} resource"), average(proposal, None)))
    } else if let Some(target) = target.average_utilization {
        let proposal = pods_of(measured)
            .and_then(|samples| replicas::by_utilization(observed, samples, resource, container, target))
            .map_err(failed)?;
        let name = format!("{resource} resource utilization (percentage of request)");
        Ok((proposal.replicas, name, average(proposal, proposal.percent)))
    } else {
        Err("invalid resource metric source: neither a utilization target nor an average value target was set"
            .to_owned())
    }
}

/// Evaluates a single-valued metric against a `Value` or `AverageValue` target.
fn propose_for_value(
    target: &MetricTarget,
    value: Result<i64, String>,
    observed: TargetState<'_>,
    source_type: &str,
) -> Result<(Proposal, MetricValueStatus), String> {
    if let Some(target) = milli(target.average_value.as_ref()) {
        let proposal = replicas::by_share(observed, value?, target);
        Ok((proposal, average(proposal, None)))
    } else if let Some(target) = milli(target.value.as_ref()) {
        let proposal = replicas::by_value(observed, value?, target)?;
        Ok((proposal, MetricValueStatus { value: Some(quantity(proposal.value)), ..MetricValueStatus::default() }))
    } else {
        Err(format!("invalid {source_type} metric source: neither a value target nor an average value target was set"))
    }
}

fn pods_of(measured: Result<Measurement, String>) -> Result<replicas::Samples, String> {
    match measured? {
        Measurement::Pods(samples) => Ok(samples),
        Measurement::Value(_) => Err("expected per-pod samples, got a single value".to_owned()),
    }
}

fn value_of(measured: Measurement) -> Result<i64, String> {
    match measured {
        Measurement::Value(value) => Ok(value),
        Measurement::Pods(_) => Err("expected a single value, got per-pod samples".to_owned()),
    }
}

fn milli(quantity: Option<&resource::Quantity>) -> Option<i64> {
    quantity.and_then(|quantity| quantity.0.parse::<Quantity>().ok()).map(|quantity| quantity.milli_value())
}

fn quantity(millis: i64) -> resource::Quantity {
    resource::Quantity(Quantity::from_millis(millis, Format::DecimalSi).canonical())
}

fn average(proposal: Proposal, percent: Option<i32>) -> MetricValueStatus {
    MetricValueStatus {
        average_utilization: percent,
        average_value: Some(quantity(proposal.value)),
        ..MetricValueStatus::default()
    }
}

/// Builds an HPA's new status during a reconcile.
#[derive(Debug, Clone)]
pub struct StatusBuilder {
    /// The status so far.
    pub status: HorizontalPodAutoscalerStatus,
    now: Timestamp,
}

impl StatusBuilder {
    /// Starts from the HPA's current status.
    pub fn of(hpa: &HorizontalPodAutoscaler, now: Timestamp) -> Self {
        Self { status: hpa.status.clone().unwrap_or_default(), now }
    }

    /// Sets a condition. Its transition time changes only when its status does.
    pub fn condition(&mut self, kind: &str, is_true: bool, reason: &str, message: impl Into<String>) {
        let status = if is_true { "True" } else { "False" };
        let now = Some(Time(self.now));
        let conditions = self.status.conditions.get_or_insert_default();
        let index = match conditions.iter().position(|condition| condition.type_ == kind) {
            Some(index) => index,
            None => {
                conditions.push(HorizontalPodAutoscalerCondition {
                    type_: kind.to_owned(),
                    last_transition_time: now.clone(),
                    ..HorizontalPodAutoscalerCondition::default()
                });
                conditions.len() - 1
            }
        };
        let condition = &mut conditions[index];
        if condition.status != status {
            condition.last_transition_time = now;
        }

        status.clone_into(&mut condition.status);
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.into());
    }

    /// Sets the `ScaledToZero` condition.
    pub fn scaled_to_zero(&mut self, is_true: bool) {
        let (reason, message) = match is_true {
            true => ("ScaledToZero", "the HPA controller scaled the workload to zero"),
            false => ("NotScaledToZero", "the HPA controller did not scale the workload to zero"),
        };
        self.condition(SCALED_TO_ZERO, is_true, reason, message);
    }

    /// Sets `currentReplicas` and `currentMetrics`.
    pub fn observed(&mut self, current: i32, metrics: Option<Vec<MetricStatus>>) {
        self.status.current_replicas = Some(current);
        self.status.current_metrics = metrics;
    }

    /// Sets `desiredReplicas`, and `lastScaleTime` if the target was rescaled.
    pub fn desired(&mut self, replicas: i32, rescaled: bool) {
        self.status.desired_replicas = replicas;
        if rescaled {
            self.status.last_scale_time = Some(Time(self.now));
        }
    }
}

/// The combined result of all metrics.
#[derive(Debug, Clone, PartialEq)]
pub enum Recommendation {
    /// The desired count, the reason if it is a change, and an error if some metrics failed.
    Replicas(i32, String, Option<String>),
    /// No count could be computed, for this reason.
    Unknown(String),
}

/// Combines the proposals. The highest wins, and a failed metric blocks scaling down but not scaling up.
pub fn combine(
    draft: &mut StatusBuilder,
    hpa: &HorizontalPodAutoscaler,
    proposals: Vec<Result<MetricProposal, MetricError>>,
    range: ReplicaRange,
    history: &mut History,
) -> Recommendation {
    let statuses = proposals
        .iter()
        .map(|result| result.as_ref().map_or_else(|_| MetricStatus::default(), |proposal| proposal.status.clone()));
    draft.observed(range.current, Some(statuses.collect()));

    let failed = proposals.iter().filter(|result| result.is_err()).count();
    let first = proposals.iter().find_map(|result| result.as_ref().err());
    let error = first.map(|first| {
        format!("invalid metrics ({failed} invalid out of {}), first error is: {}", proposals.len(), first.error)
    });
    let mut highest: Option<&MetricProposal> = None;
    for proposal in proposals.iter().flatten() {
        if highest.is_none_or(|highest| highest.replicas == 0 || proposal.replicas > highest.replicas) {
            highest = Some(proposal);
        }
    }

    let highest = match (highest, first, &error) {
        (highest, Some(first), Some(error)) if highest.is_none_or(|highest| highest.replicas < range.current) => {
            let message = format!("the HPA was unable to compute the replica count: {}", first.message);
            draft.condition("ScalingActive", false, first.reason, message);
            return Recommendation::Unknown(error.clone());
        }
        (Some(highest), ..) => highest,
        (None, ..) => return Recommendation::Unknown("no metrics are specified".to_owned()),
    };
    let message = format!("the HPA was able to successfully calculate a replica count from {}", highest.name);
    draft.condition("ScalingActive", true, "ValidMetricFound", message);

    let reason = match highest.replicas {
        more if more > range.current => format!("{} above target", highest.name),
        fewer if fewer < range.current => "All metrics below target".to_owned(),
        _ => String::new(),
    };
    let behavior = hpa.spec.behavior.as_ref();
    let normalized = history.normalize(behavior, range, highest.replicas, draft.now);
    draft.condition("AbleToScale", true, normalized.stabilized.reason, normalized.stabilized.message);
    draft.condition("ScalingLimited", normalized.limited, normalized.limit.reason, normalized.limit.message);
    Recommendation::Replicas(normalized.replicas, reason, error)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
