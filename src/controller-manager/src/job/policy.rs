//! Evaluates a Job's Pod failure policy and success policy.

use k8s_openapi::api::{
    batch::v1::{Job, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicyRule},
    core::v1::{ContainerStatus, Pod, PodCondition},
};

use super::{indexes::Indexes, pod};

/// The action of the first Pod failure policy rule that matches a failed Pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureAction {
    /// Fail the Job with this message.
    FailJob(String),
    /// Fail the Pod's index without retries.
    FailIndex,
    /// Do not count the failure toward the backoff limit.
    Ignore,
    /// Count the failure. This is also the default when no rule matches.
    Count,
}

/// Applies the Pod failure policy to a failed Pod.
pub fn match_failure_policy(job: &Job, failed: &Pod) -> FailureAction {
    let policy = job.spec.as_ref().and_then(|spec| spec.pod_failure_policy.as_ref());
    for (index, rule) in policy.into_iter().flat_map(|policy| policy.rules.iter().enumerate()) {
        let Some(found) = matches(rule, failed) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!("{found} matching FailJob rule at index {index}")),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// Returns whether a failed Pod counts toward the backoff limit.
pub fn counts_as_failure(job: &Job, failed: &Pod) -> bool {
    match_failure_policy(job, failed) != FailureAction::Ignore
}

/// Returns whether a failed Pod permanently fails its index.
pub fn fails_index(job: &Job, failed: &Pod) -> bool {
    let Some(limit) = pod::backoff_limit_per_index(job) else { return false };
    match match_failure_policy(job, failed) {
        FailureAction::FailIndex => true,
        FailureAction::Ignore => false,
        _ => pod::failures(failed).0 >= limit,
    }
}

/// Returns a description of the match if the rule matches the Pod.
fn matches(rule: &PodFailurePolicyRule, failed: &Pod) -> Option<String> {
    let (namespace, name) = (failed.metadata.namespace.as_deref(), failed.metadata.name.as_deref());
    let subject = format!("{}/{}", namespace.unwrap_or_default(), name.unwrap_or_default());
    let status = failed.status.as_ref()?;
    if let Some(codes) = &rule.on_exit_codes {
        let find_match = |statuses: &Option<Vec<ContainerStatus>>| {
            statuses.iter().flatten().find_map(|status| Some((status.name.clone(), exit_code(status, codes)?)))
        };
        let (container, code) =
            find_match(&status.container_statuses).or_else(|| find_match(&status.init_container_statuses))?;
        return Some(format!("Container {container} for pod {subject} failed with exit code {code}"));
    }

    let patterns = rule.on_pod_conditions.iter().flatten();
    let found = |condition: &&PodCondition| {
        patterns.clone().any(|pattern| {
            pattern.type_ == condition.type_ && pattern.status.as_deref().unwrap_or("True") == condition.status
        })
    };
    let condition = status.conditions.iter().flatten().find(found)?;
    Some(format!("Pod {subject} has condition {}", condition.type_))
}

fn exit_code(status: &ContainerStatus, requirement: &PodFailurePolicyOnExitCodesRequirement) -> Option<i32> {
    let code = status.state.as_ref()?.terminated.as_ref()?.exit_code;
    let named = requirement.container_name.as_ref().is_none_or(|name| *name == status.name);
    let listed = requirement.values.contains(&code);
    let matching = match requirement.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    };
    (code != 0 && named && matching).then_some(code)
}

/// Returns the condition message if a rule of the success policy is met.
pub fn match_success_policy(job: &Job, succeeded: &Indexes) -> Option<String> {
    let policy = job.spec.as_ref()?.success_policy.as_ref()?;
    if succeeded.total() == 0 {
        return None;
    }

    let met = |rule: &SuccessPolicyRule| match &rule.succeeded_indexes {
        Some(required) => {
            let required = Indexes::parse(required, pod::completions(job));
            succeeded.intersection_size(&required) >= rule.succeeded_count.unwrap_or(required.total())
        }
        None => rule.succeeded_count.is_some_and(|count| succeeded.total() >= count),
    };
    let index = policy.rules.iter().position(met)?;
    Some(format!("Matched rules at index {index}"))
}
