//! Applies an HPA's scaling behavior: stabilization windows and rate limits, based on past recommendations and scale
//! events.

use std::cmp::{max, min};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// The default scale-down stabilization window, in seconds.
const STABILIZATION_DOWN: i32 = 300;
/// Without `spec.behavior`, one step scales up to at most twice the replicas or to four, whichever is higher.
const UP_FACTOR: i32 = 2;
const UP_MINIMUM: i32 = 4;

const TOO_FAST_UP: Explanation = Explanation {
    reason: "ScaleUpLimit",
    message: "the desired replica count is increasing faster than the maximum scale rate",
};
const TOO_FAST_DOWN: Explanation = Explanation {
    reason: "ScaleDownLimit",
    message: "the desired replica count is decreasing faster than the maximum scale rate",
};
const TOO_MANY: Explanation = Explanation {
    reason: "TooManyReplicas",
    message: "the desired replica count is more than the maximum replica count",
};
const TOO_FEW: Explanation = Explanation {
    reason: "TooFewReplicas",
    message: "the desired replica count is less than the minimum replica count",
};
const WITHIN_RANGE: Explanation =
    Explanation { reason: "DesiredWithinRange", message: "the desired count is within the acceptable range" };
const STABILIZED_UP: Explanation = Explanation {
    reason: "ScaleUpStabilized",
    message: "recent recommendations were lower than current one, applying the lowest recent recommendation",
};
const STABILIZED_DOWN: Explanation = Explanation {
    reason: "ScaleDownStabilized",
    message: "recent recommendations were higher than current one, applying the highest recent recommendation",
};
const AS_RECOMMENDED: Explanation =
    Explanation { reason: "ReadyForNewScale", message: "recommended size matches current size" };

/// The reason and message of a condition that explains a replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Explanation {
    /// The condition's reason.
    pub reason: &'static str,
    /// The condition's message.
    pub message: &'static str,
}

/// An HPA's recent recommendations and scale events.
#[derive(Debug, Clone, Default)]
pub struct History {
    recommendations: Vec<(Timestamp, i32)>,
    /// Replicas added by each scale event. Negative for a scale-down.
    changes: Vec<(Timestamp, i32)>,
}

/// The current replica count and the HPA's bounds.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaRange {
    /// The target's `spec.replicas`.
    pub current: i32,
    /// The HPA's `minReplicas`.
    pub min: i32,
    /// The HPA's `maxReplicas`.
    pub max: i32,
}

/// A recommendation after stabilization and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScaleDecision {
    /// The replica count to scale to.
    pub replicas: i32,
    /// The explanation for the `AbleToScale` condition.
    pub stabilized: Explanation,
    /// Whether a bound or a rate limit changed the count.
    pub limited: bool,
    /// The explanation for the `ScalingLimited` condition.
    pub limit: Explanation,
}

impl History {
    /// Seeds an empty history with the current replica count as its first recommendation.
    pub fn seed(&mut self, current: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
    }

    /// Records a scale-up from zero to one replica on demand, which starts a stabilization window like any other.
    pub fn record_wake(&mut self, behavior: Option<&HorizontalPodAutoscalerBehavior>, now: Timestamp) {
        self.recommendations.push((now, 1));
        self.record_scale_event(behavior, 0, 1, now);
    }

    /// Records a recommendation and applies stabilization, rate limits and bounds to it.
    pub fn normalize(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        range: ReplicaRange,
        desired: i32,
        now: Timestamp,
    ) -> ScaleDecision {
        let rules = behavior.map(Rules::of);
        let (up, down) = rules.as_ref().map_or((0, STABILIZATION_DOWN), |rules| (rules.up_window, rules.down_window));
        let recent = self.stabilize(range.current, desired, up, down, rules.is_some(), now);
        let stabilized = match (recent == desired, desired >= range.current) {
            (true, _) => AS_RECOMMENDED,
            (false, true) if rules.is_some() => STABILIZED_UP,
            (false, _) => STABILIZED_DOWN,
        };

        let (replicas, limit) = match &rules {
            Some(rules) => self.apply_rate_limits(rules, range, recent, now),
            None => apply_default_limits(range, recent),
        };
        ScaleDecision { replicas, stabilized, limited: replicas != recent, limit }
    }

    fn stabilize(&mut self, current: i32, desired: i32, up: i32, down: i32, has_behavior: bool, now: Timestamp) -> i32 {
        let (up_from, down_from) = (before(now, up), before(now, down));
        let since = |from: Timestamp| {
            self.recommendations.iter().filter(move |(at, _)| *at > from).map(|(_, recommended)| *recommended)
        };
        let highest = since(down_from).fold(desired, max);
        let recommendation = if has_behavior {
            let lowest = since(up_from).fold(desired, min);
            current.max(lowest).min(highest)
        } else {
            highest
        };

        self.recommendations.retain(|(at, _)| *at > up_from || *at > down_from);
        self.recommendations.push((now, desired));
        recommendation
    }

    fn apply_rate_limits(
        &self,
        rules: &Rules<'_>,
        range: ReplicaRange,
        desired: i32,
        now: Timestamp,
    ) -> (i32, Explanation) {
        if desired > range.current {
            let rate = self.scale_up_limit(rules.up, range.current, now).max(range.current);
            let (max_allowed, limit) = if range.max > rate { (rate, TOO_FAST_UP) } else { (range.max, TOO_MANY) };
            if desired > max_allowed {
                return (max_allowed, limit);
            }
        } else if desired < range.current {
            let rate = self.scale_down_limit(rules.down, range.current, now).min(range.current);
            let (min_allowed, limit) = if range.min < rate { (rate, TOO_FAST_DOWN) } else { (range.min, TOO_FEW) };
            if desired < min_allowed {
                return (min_allowed, limit);
            }
        }

        (desired, WITHIN_RANGE)
    }

    /// Returns the highest replica count that the scale-up policies allow.
    fn scale_up_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Timestamp) -> i32 {
        let proposed = |policy: &HPAScalingPolicy| {
            let before = self.replicas_at_period_start(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => to_i32((f64::from(before) * (1.0 + f64::from(policy.value) / 100.0)).ceil()),
                _ => before.saturating_add(policy.value),
            }
        };
        let all = rules.iter().flat_map(|rules| rules.policies.iter().flatten()).map(proposed);
        match rules.and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => current,
            Some("Min") => all.min().unwrap_or(i32::MAX),
            _ => all.max().unwrap_or(i32::MIN),
        }
    }

    /// Returns the lowest replica count that the scale-down policies allow.
    fn scale_down_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Timestamp) -> i32 {
        let proposed = |policy: &HPAScalingPolicy| {
            let before = self.replicas_at_period_start(policy, current, now);
            match policy.type_.as_str() {
                "Percent" => to_i32((f64::from(before) * (1.0 - f64::from(policy.value) / 100.0)).trunc()),
                _ => before.saturating_sub(policy.value),
            }
        };
        let all = rules.iter().flat_map(|rules| rules.policies.iter().flatten()).map(proposed);
        match rules.and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => current,
            Some("Min") => all.max().unwrap_or(i32::MIN),
            _ => all.min().unwrap_or(i32::MAX),
        }
    }

    /// Returns the replica count at the start of a policy's period.
    fn replicas_at_period_start(&self, policy: &HPAScalingPolicy, current: i32, now: Timestamp) -> i32 {
        let from = before(now, policy.period_seconds);
        let changed = self.changes.iter().filter(|(at, _)| *at > from).map(|(_, change)| *change);
        changed.fold(current, i32::saturating_sub)
    }

    /// Records a scale event, for the rate limits of `behavior`.
    pub fn record_scale_event(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        from: i32,
        to: i32,
        now: Timestamp,
    ) {
        let Some(behavior) = behavior else { return };
        let rules = behavior.scale_up.iter().chain(&behavior.scale_down);
        let periods = rules.flat_map(|rules| rules.policies.iter().flatten()).map(|policy| policy.period_seconds);
        let oldest = before(now, periods.max().unwrap_or_default());
        self.changes.retain(|(at, _)| *at > oldest);
        self.changes.push((now, to.saturating_sub(from)));
    }
}

/// An HPA's `spec.behavior` with default stabilization windows filled in.
struct Rules<'a> {
    up: Option<&'a HPAScalingRules>,
    down: Option<&'a HPAScalingRules>,
    up_window: i32,
    down_window: i32,
}

impl<'a> Rules<'a> {
    fn of(behavior: &'a HorizontalPodAutoscalerBehavior) -> Self {
        let (up, down) = (behavior.scale_up.as_ref(), behavior.scale_down.as_ref());
        let window = |rules: Option<&HPAScalingRules>| rules.and_then(|rules| rules.stabilization_window_seconds);
        Self {
            up,
            down,
            up_window: window(up).unwrap_or_default(),
            down_window: window(down).unwrap_or(STABILIZATION_DOWN),
        }
    }
}

fn apply_default_limits(range: ReplicaRange, desired: i32) -> (i32, Explanation) {
    let rate = range.current.saturating_mul(UP_FACTOR).max(UP_MINIMUM);
    let (max_allowed, limit) = if range.max > rate { (rate, TOO_FAST_UP) } else { (range.max, TOO_MANY) };
    if desired < range.min {
        (range.min, TOO_FEW)
    } else if desired > max_allowed {
        (max_allowed, limit)
    } else {
        (desired, WITHIN_RANGE)
    }
}

fn before(now: Timestamp, seconds: i32) -> Timestamp {
    now.checked_sub(SignedDuration::from_secs(seconds.into())).unwrap_or(Timestamp::MIN)
}

#[expect(clippy::cast_possible_truncation, reason = "saturation is intended")]
fn to_i32(value: f64) -> i32 {
    value as i32
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).expect("a small number of seconds")
    }

    fn behavior(value: Value) -> HorizontalPodAutoscalerBehavior {
        from_value(value).expect("a behavior")
    }

    fn wide(current: i32) -> ReplicaRange {
        ReplicaRange { current, min: 1, max: 1000 }
    }

    #[test]
    fn default_behavior_limits_scale_up_and_stabilizes_scale_down() {
        let cases = [
            (wide(1), 9, 4, true, "ScaleUpLimit"),
            (wide(10), 30, 20, true, "ScaleUpLimit"),
            (wide(10), 15, 15, false, "DesiredWithinRange"),
            (ReplicaRange { current: 10, min: 1, max: 12 }, 15, 12, true, "TooManyReplicas"),
        ];

        for (range, desired, replicas, limited, reason) in cases {
            let actual = History::default().normalize(None, range, desired, at(0));
            assert_eq!(
                (actual.replicas, actual.limited, actual.limit.reason),
                (replicas, limited, reason),
                "{range:?} to {desired}"
            );
        }

        let mut history = History::default();
        history.seed(10, at(0));
        let stabilized = history.normalize(None, wide(10), 2, at(100));
        assert_eq!((stabilized.replicas, stabilized.stabilized.reason), (10, "ScaleDownStabilized"));

        let released = history.normalize(None, wide(10), 3, at(301));
        assert_eq!(
            (released.replicas, released.stabilized.reason),
            (3, "ReadyForNewScale"),
            "the recommendation of 10 has left the window"
        );

        let few = History::default().normalize(None, ReplicaRange { current: 10, min: 5, max: 20 }, 2, at(0));
        assert_eq!((few.replicas, few.limit.reason), (5, "TooFewReplicas"));
    }

    #[test]
    fn select_policy_chooses_between_rate_limits() {
        let up = |select: &str| {
            behavior(json!({"scaleUp": {"selectPolicy": select, "stabilizationWindowSeconds": 0, "policies": [
                {"type": "Pods", "value": 4, "periodSeconds": 60}, {"type": "Percent", "value": 25, "periodSeconds": 60}]}}))
        };
        let down = |select: &str| {
            behavior(json!({"scaleDown": {"selectPolicy": select, "stabilizationWindowSeconds": 0, "policies": [
                {"type": "Pods", "value": 4, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]}}))
        };

        let cases = [
            (up("Max"), 10, 50, 14, "ScaleUpLimit"),
            (up("Min"), 10, 50, 13, "ScaleUpLimit"),
            (up("Max"), 100, 500, 125, "ScaleUpLimit"),
            (up("Disabled"), 10, 50, 10, "ScaleUpLimit"),
            (up("Max"), 10, 12, 12, "DesiredWithinRange"),
            (down("Max"), 80, 1, 72, "ScaleDownLimit"),
            (down("Min"), 80, 1, 76, "ScaleDownLimit"),
            (down("Max"), 10, 1, 6, "ScaleDownLimit"),
            (down("Disabled"), 10, 1, 10, "ScaleDownLimit"),
        ];

        for (behavior, current, desired, replicas, reason) in cases {
            let actual = History::default().normalize(Some(&behavior), wide(current), desired, at(0));
            assert_eq!(
                (actual.replicas, actual.limit.reason),
                (replicas, reason),
                "{behavior:?}: {current} to {desired}"
            );
        }
    }

    #[test]
    fn scale_events_within_period_count_toward_rate_limit() {
        let behavior = behavior(json!({
            "scaleUp": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 4, "periodSeconds": 60}]},
            "scaleDown": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Percent", "value": 50, "periodSeconds": 60}]}}));
        let mut history = History::default();
        let mut step = |current: i32, desired: i32, second: i64| {
            let to = history.normalize(Some(&behavior), wide(current), desired, at(second)).replicas;
            if to != current {
                history.record_scale_event(Some(&behavior), current, to, at(second));
            }
            to
        };
        assert_eq!(step(10, 12, 0), 12);
        assert_eq!(step(12, 50, 15), 14, "two of four are used up");
        assert_eq!(step(14, 50, 30), 14);
        assert_eq!(step(14, 50, 61), 16, "the first two are over a minute old");
        assert_eq!(step(16, 1, 200), 8);
        assert_eq!(step(8, 1, 230), 8, "half of what there was a minute ago");
        assert_eq!(step(8, 1, 261), 4);
    }

    #[test]
    fn stabilization_windows_apply_in_both_directions() {
        let behavior = behavior(json!({
            "scaleUp": {"stabilizationWindowSeconds": 60, "policies": [{"type": "Percent", "value": 900, "periodSeconds": 15}]},
            "scaleDown": {"stabilizationWindowSeconds": 120, "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]}}));
        let mut history = History::default();
        history.seed(10, at(0));

        let mut recommend = |desired: i32, second: i64| {
            let actual = history.normalize(Some(&behavior), wide(10), desired, at(second));
            (actual.replicas, actual.stabilized.reason)
        };
        assert_eq!(recommend(20, 30), (10, "ScaleUpStabilized"), "ten was recommended within the minute");
        assert_eq!(recommend(15, 59), (10, "ScaleUpStabilized"));
        assert_eq!(recommend(18, 61), (15, "ScaleUpStabilized"), "the lowest of the last minute");

        assert_eq!(
            recommend(4, 100),
            (10, "ScaleDownStabilized"),
            "recent higher recommendations prevent scaling down"
        );
        assert_eq!(recommend(4, 182), (4, "ReadyForNewScale"));
    }
}
