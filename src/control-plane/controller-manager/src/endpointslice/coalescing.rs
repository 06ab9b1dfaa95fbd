//! Coalesces a burst of new endpoints, because every write sends a whole slice to every node.
//!
//! Each Service has a token bucket. When it is empty, a write that only adds capacity to a large slice waits for the next token.
//! Any other write happens at once, and includes the changes that were waiting.

use std::{collections::HashMap, sync::Arc, time::Duration};

use k8s_openapi::api::{
    core::v1::Service,
    discovery::v1::{Endpoint, EndpointSlice},
};
use tokio::time::Instant;

use super::plan::{Plan, endpoints_of};
use crate::framework::Key;

/// The time in which a bucket gains a token, and so the longest delay.
const INTERVAL: Duration = Duration::from_millis(500);
/// The size of a bucket. It covers the replacement of one Pod: added, ready, terminating, not serving and removed.
const BURST: u32 = 5;
/// A slice with fewer endpoints is cheap to send, and each new one is a large share of its capacity.
const ENDPOINTS_MIN: usize = 16;

/// The token buckets of the Services, each as the time at which it is full again.
#[derive(Default)]
pub struct WriteLimiter(HashMap<Key, Instant>);

impl WriteLimiter {
    /// Returns the time until the Service's next token, if it has none.
    pub fn delay(&self, key: &Key, now: Instant) -> Option<Duration> {
        let until_full = self.0.get(key)?.duration_since(now);
        until_full.checked_sub(INTERVAL * (BURST - 1)).filter(|delay| !delay.is_zero())
    }

    /// Takes a token. A write without one leaves the bucket empty, but not in debt.
    pub fn record_write(&mut self, key: &Key, now: Instant) {
        let full_at = self.0.entry(key.clone()).or_insert(now);
        *full_at = (*full_at + INTERVAL).clamp(now + INTERVAL, now + INTERVAL * BURST);
    }

    pub fn remove(&mut self, key: &Key) {
        self.0.remove(key);
    }
}

/// Whether clients are served correctly by the current `slices` until `plan` is applied.
pub fn can_wait(service: &Service, slices: &[Arc<EndpointSlice>], plan: &Plan) -> bool {
    // Under a local traffic policy, any endpoint may be the first for its node.
    let mut policies =
        service.spec.iter().flat_map(|spec| [&spec.internal_traffic_policy, &spec.external_traffic_policy]);
    let is_local = policies.any(|policy| policy.as_deref() == Some("Local"));
    if is_local || !plan.create.is_empty() || !plan.delete.is_empty() {
        return false;
    }

    plan.update.iter().all(|new| {
        let old = slices.iter().find(|old| old.metadata.name == new.metadata.name);
        old.is_some_and(|old| old.ports == new.ports && only_adds_capacity(endpoints_of(old), endpoints_of(new)))
    })
}

fn only_adds_capacity(old: &[Endpoint], new: &[Endpoint]) -> bool {
    let has_first_ready = !old.iter().any(is_ready) && new.iter().any(is_ready);
    if old.len() < ENDPOINTS_MIN || new.len() < old.len() || has_first_ready {
        return false;
    }

    // A plan keeps the order of endpoints, and appends the new ones.
    old.iter().zip(new).all(|(old, new)| {
        let became_ready = old.addresses == new.addresses && !is_ready(old) && is_ready(new);
        old == new || became_ready
    })
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(true))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{from_value, json};

    use super::{
        super::{hints::ZoneCapacity, plan::plan},
        *,
    };

    /// One Pod per character: `r` is ready, `s` is starting, `t` is terminating and `-` is absent.
    fn pods(states: &str) -> Vec<Arc<Pod>> {
        let pod = |(index, state): (usize, char)| {
            let deleted = (state == 't').then_some("2026-01-01T00:00:00Z");
            let ready = json!({"type": "Ready", "status": if state == 's' { "False" } else { "True" }});
            let ip = format!("10.1.0.{index}");
            let pod = json!({
                "metadata": {"name": format!("p{index}"), "deletionTimestamp": deleted},
                "status": {"podIP": ip, "podIPs": [{"ip": ip}], "conditions": [ready]},
            });
            Arc::new(from_value(pod).unwrap())
        };
        states.char_indices().filter(|(_, state)| *state != '-').map(pod).collect()
    }

    fn change_can_wait(policy: &str, before: &str, after: &str) -> bool {
        let spec = json!({"internalTrafficPolicy": policy, "ports": [{"port": 80, "targetPort": 80}]});
        let service = from_value(json!({"metadata": {"name": "web", "uid": "u"}, "spec": spec})).unwrap();
        let plan_for =
            |states, slices: &[_]| plan(&service, &pods(states), slices, |_| Some(None), &ZoneCapacity::new());

        let mut slice = plan_for(before, &[]).create.remove(0);
        slice.metadata.name = Some("web-1".to_owned());
        let slices = [Arc::new(slice)];
        let plan = plan_for(after, &slices);
        assert!(!plan.is_empty());
        can_wait(&service, &slices, &plan)
    }

    /// Adds enough starting Pods for a large slice.
    fn large(states: &str) -> String {
        "s".repeat(ENDPOINTS_MIN) + states
    }

    #[test]
    fn further_endpoints_can_wait() {
        for (before, after) in [("r", "rr"), ("-r", "rr"), ("rs", "rr"), ("r", "rs"), ("s", "ss")] {
            assert!(change_can_wait("Cluster", &large(before), &large(after)), "{before} to {after}");
        }
    }

    #[test]
    fn first_ready_endpoint_cannot_wait() {
        for (before, after) in [("", "r"), ("s", "r"), ("t", "tr")] {
            assert!(!change_can_wait("Cluster", &large(before), &large(after)), "{before} to {after}");
        }
    }

    #[test]
    fn loss_of_an_endpoint_cannot_wait() {
        for (before, after) in [("rr", "r"), ("rr", "rs"), ("rr", "rt"), ("rr", "r-rr"), ("rt", "r-r"), ("rs", "r")] {
            assert!(!change_can_wait("Cluster", &large(before), &large(after)), "{before} to {after}");
        }
    }

    #[test]
    fn small_service_cannot_wait() {
        assert!(!change_can_wait("Cluster", "", "s"));
        assert!(!change_can_wait("Cluster", "rr", "rrr"));
    }

    #[test]
    fn service_with_a_local_traffic_policy_cannot_wait() {
        assert!(!change_can_wait("Local", &large("r"), &large("rr")));
    }

    #[test]
    fn only_writes_beyond_a_burst_are_delayed() {
        let key = Key::new("n", "web");
        let start = Instant::now();
        let mut limiter = WriteLimiter::default();

        for now in [start, start + 100 * INTERVAL] {
            for _ in 0..BURST {
                assert_eq!(limiter.delay(&key, now), None);
                limiter.record_write(&key, now);
            }
            assert_eq!(limiter.delay(&key, now), Some(INTERVAL));
            assert_eq!(limiter.delay(&Key::new("n", "other"), now), None);
        }
    }

    #[test]
    fn urgent_writes_do_not_lengthen_the_delay() {
        let key = Key::new("n", "web");
        let now = Instant::now();
        let mut limiter = WriteLimiter::default();

        for _ in 0..100 {
            limiter.record_write(&key, now);
        }

        assert_eq!(limiter.delay(&key, now + INTERVAL), None);
    }
}
