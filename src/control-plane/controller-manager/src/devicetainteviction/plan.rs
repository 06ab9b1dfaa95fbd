//! Computes when the `NoExecute` taints of a claim's devices evict its Pods.

use std::sync::Arc;

use component_helpers::taints::tolerates_device;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{Device, DeviceRequestAllocationResult, DeviceTaint, ResourceSlice};

/// Returns the taints of a device that evict Pods.
pub fn no_execute_taints(device: &Device) -> impl Iterator<Item = &DeviceTaint> {
    device.taints.iter().flatten().filter(|taint| taint.effect == "NoExecute")
}

/// Returns when an allocated device stops being tolerated, or `None` for never. `pool` holds the slices of its pool.
pub fn eviction_time(result: &DeviceRequestAllocationResult, pool: &[Arc<ResourceSlice>]) -> Option<Timestamp> {
    let generation = pool.iter().map(|slice| slice.spec.pool.generation).max()?;
    let (slice, device) = pool.iter().filter(|slice| slice.spec.pool.generation == generation).find_map(|slice| {
        let device = slice.spec.devices.iter().flatten().find(|device| device.name == result.device)?;
        Some((slice, device))
    })?;

    let times = no_execute_taints(device).filter_map(|taint| {
        // Slices that earlier releases stored may lack `timeAdded`.
        let added = taint.time_added.as_ref().or(slice.metadata.creation_timestamp.as_ref())?;
        let tolerated = SignedDuration::from_secs(toleration_seconds(result, taint)?);
        added.0.checked_add(tolerated).ok()
    });
    times.min()
}

/// Returns how long the taint is tolerated, or `None` if a matching toleration has no limit.
fn toleration_seconds(result: &DeviceRequestAllocationResult, taint: &DeviceTaint) -> Option<i64> {
    let matching = result.tolerations.iter().flatten().filter(|toleration| tolerates_device(toleration, taint));
    let limits: Option<Vec<i64>> = matching.map(|toleration| toleration.toleration_seconds).collect();
    Some(limits?.into_iter().min().unwrap_or_default().max(0))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn slice(generation: i64, taints: &Value) -> Arc<ResourceSlice> {
        let pool = json!({"name": "p", "generation": generation, "resourceSliceCount": 1});
        let devices = json!([{"name": "used", "taints": taints}, {"name": "other", "taints": [taint("z", 0)]}]);
        Arc::new(
            from_value(json!({"metadata": {}, "spec": {"driver": "d", "pool": pool, "devices": devices}})).unwrap(),
        )
    }

    fn taint(key: &str, added: i64) -> Value {
        json!({"key": key, "effect": "NoExecute", "timeAdded": Timestamp::from_second(added).unwrap()})
    }

    fn evicted_at(tolerations: &Value, pool: &[Arc<ResourceSlice>]) -> Option<i64> {
        let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "used", "tolerations": tolerations});
        eviction_time(&from_value(result).unwrap(), pool).map(Timestamp::as_second)
    }

    #[test]
    fn tolerations_count_from_the_time_that_each_taint_was_added() {
        let pool = [slice(1, &json!([taint("a", 100), taint("b", 200)]))];
        let tolerate = |key: &str, seconds: Option<i64>| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        for (tolerations, expected) in [
            (json!([]), Some(100)),
            (json!([tolerate("a", None)]), Some(200)),
            (json!([tolerate("a", Some(30)), tolerate("", Some(50))]), Some(130)),
            (json!([tolerate("a", Some(-5))]), Some(100)),
            (json!([tolerate("", None), tolerate("a", Some(30))]), None),
            (json!([tolerate("", Some(i64::MAX))]), None),
            (json!([{"operator": "Exists"}]), None),
            (json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(100)),
        ] {
            assert_eq!(evicted_at(&tolerations, &pool), expected, "{tolerations}");
        }
    }

    #[test]
    fn other_effects_and_outdated_slices_do_not_evict() {
        let no_schedule = json!([{"key": "a", "effect": "NoSchedule", "timeAdded": Timestamp::UNIX_EPOCH}]);
        assert_eq!(evicted_at(&json!([]), &[slice(1, &json!([taint("a", 100)])), slice(2, &no_schedule)]), None);
    }
}
