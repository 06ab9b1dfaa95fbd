//! Finds a target's Pods, and computes a recommendation from its metrics.

use std::sync::Arc;

use apimachinery::selectors::LabelSelector;
use futures::future::join_all;
use k8s_openapi::api::{autoscaling::v2::HorizontalPodAutoscaler, core::v1::Pod};

use super::{
    Controller,
    behavior::{History, ReplicaRange},
    plan::{self, Recommendation, StatusBuilder},
    replicas::TargetState,
    target::Target,
};
use crate::{
    endpoints::selection,
    framework::{Key, labels_of},
};

/// A missing, invalid or ambiguous Pod selector, with the event and condition that report it.
struct SelectorError {
    event: &'static str,
    reason: &'static str,
    message: String,
    condition: String,
}

impl Controller {
    /// Fetches the HPA's metrics and computes the desired replica count.
    pub(super) async fn measure(
        &self,
        hpa: &HorizontalPodAutoscaler,
        key: &Key,
        target: &Target,
        range: ReplicaRange,
        draft: &mut StatusBuilder,
        history: &mut History,
    ) -> Recommendation {
        let pods = match self.pods_of(key, target.selector()) {
            Ok(pods) => pods,
            Err(SelectorError { event, reason, message, condition }) => {
                self.recorder.warning(hpa, event, message.as_str());
                draft.condition("ScalingActive", false, reason, condition);
                draft.observed(range.current, None);
                return Recommendation::Unknown(message);
            }
        };

        let specs = hpa.spec.metrics.as_deref().unwrap_or_default();
        let measured = specs.iter().map(|spec| self.metrics.measure(spec, &key.namespace, target.selector()));
        let observed = TargetState {
            spec_replicas: range.current,
            status_replicas: target.status_replicas(),
            pods: &pods,
            tolerance: plan::tolerance(hpa),
            now: self.clock.now(),
        };

        let measured = join_all(measured).await;
        let proposals: Vec<_> =
            specs.iter().zip(measured).map(|(spec, measured)| plan::propose(spec, measured, observed)).collect();
        for failure in proposals.iter().filter_map(|proposal| proposal.as_ref().err()) {
            self.recorder.warning(hpa, failure.reason, failure.message.as_str());
        }
        plan::combine(draft, hpa, proposals, range, history)
    }

    /// Returns the target's Pods. Fails if the selector is invalid or another HPA selects any of them.
    fn pods_of(&self, key: &Key, selector: &str) -> Result<Vec<Arc<Pod>>, SelectorError> {
        if selector.is_empty() {
            return Err(SelectorError {
                event: "SelectorRequired",
                reason: "InvalidSelector",
                message: "selector is required".to_owned(),
                condition: "the HPA target's scale is missing a selector".to_owned(),
            });
        }

        let parsed = LabelSelector::parse(selector).map_err(|error| {
            let message = format!("couldn't convert selector into a corresponding internal selector object: {error}");
            SelectorError { event: "InvalidSelector", reason: "InvalidSelector", condition: message.clone(), message }
        })?;

        let pods = selection::pods_matching(&key.namespace, &parsed, &self.pods);
        let mut selectors = self.selectors.lock();
        selectors.insert(key.clone(), parsed);

        let selects = |selector: &LabelSelector| pods.iter().any(|pod| selector.matches(labels_of(&**pod)));
        let selecting =
            selectors.iter().filter(|(other, selector)| other.namespace == key.namespace && selects(selector));
        let selecting: Vec<_> = selecting.map(|(other, _)| other.to_string()).collect();
        if selecting.len() > 1 {
            let message =
                format!("pods by selector {selector} are controlled by multiple HPAs: [{}]", selecting.join(" "));
            return Err(SelectorError {
                event: "AmbiguousSelector",
                reason: "AmbiguousSelector",
                condition: message.clone(),
                message,
            });
        }

        Ok(pods)
    }
}
