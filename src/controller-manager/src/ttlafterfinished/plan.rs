//! Computes when a finished Job expires.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;

/// Returns the expiry time, or `None` if the Job has no TTL, has not finished or is already being deleted.
pub fn expiry(job: &Job) -> Option<Timestamp> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let conditions = job.status.as_ref()?.conditions.as_deref()?;
    let is_final = |kind: &str| matches!(kind, "Complete" | "Failed");
    let finished = conditions.iter().find(|condition| condition.status == "True" && is_final(&condition.type_))?;
    let at = finished.last_transition_time.as_ref()?.0;
    job.metadata
        .deletion_timestamp
        .is_none()
        .then(|| at.checked_add(SignedDuration::from_secs(ttl.into())).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn finished_job_expires_after_its_ttl() {
        let finished = json!([{"type": "Complete", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let running = json!([{"type": "Suspended", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let cases: [(Value, &Value, Option<&str>); 3] = [
            (json!(60), &finished, Some("2026-01-01T00:01:00Z")),
            (Value::Null, &finished, None),
            (json!(60), &running, None),
        ];

        for (ttl, conditions, at) in cases {
            let job = json!({"metadata": {}, "spec": {"ttlSecondsAfterFinished": ttl, "template": {}}, "status": {"conditions": conditions}});
            let at = at.map(|at| at.parse().expect("a timestamp"));
            assert_eq!(expiry(&serde_json::from_value(job).expect("a job")), at, "{ttl}");
        }
    }
}
