//! Pure helpers for the ControllerRevisions that record a StatefulSet's or DaemonSet's past templates.

use std::sync::Arc;

use apimachinery::gotext;
use k8s_openapi::api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec};
use serde_json::{Value, json};

use crate::hash;

/// The strategic merge patch directive, used to replace the whole template.
const PATCH: &str = "$patch";

/// Returns a revision's `data`: a strategic merge patch that restores `template` on the owner.
pub fn data_of(template: &PodTemplateSpec) -> Value {
    // Round-trip through bytes, because `to_value` would instantiate a second serializer for every nested type.
    let text = serde_json::to_vec(template).unwrap_or_default();
    let mut template: Value = serde_json::from_slice(&text).unwrap_or_default();
    if let Some(fields) = template.as_object_mut() {
        fields.insert(PATCH.to_owned(), json!("replace"));
    }
    json!({"spec": {"template": template}})
}

/// Returns the template stored in a revision, or `None` if it is malformed.
pub fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = data(revision)?.pointer("/spec/template")?.clone();
    template.as_object_mut()?.remove(PATCH);
    serde_json::from_str(&template.to_string()).ok()
}

fn data(revision: &ControllerRevision) -> Option<&Value> {
    revision.data.as_ref().map(|data| &data.0)
}

/// Returns whether a revision stores `template`. It compares decoded templates, so unknown fields added by a newer
/// server are ignored.
pub fn has_template(revision: &ControllerRevision, template: &PodTemplateSpec) -> bool {
    template_of(revision).as_ref() == Some(template)
}

/// Returns the hash suffix of a revision's name.
pub fn hash_of(data: &Value, collision_count: i32) -> String {
    hash::of_str(&format!("{}{collision_count}", gotext::json(data)))
}

/// Sorts by revision number, then creation time, then name.
pub fn sort(revisions: &mut [Arc<ControllerRevision>]) {
    revisions.sort_by(|a, b| key(a).cmp(&key(b)));
}

fn key(revision: &ControllerRevision) -> (i64, Option<jiff::Timestamp>, Option<&String>) {
    let created = revision.metadata.creation_timestamp.as_ref().map(|time| time.0);
    (revision.revision, created, revision.metadata.name.as_ref())
}

/// Returns the next unused revision number.
pub fn next(sorted: &[Arc<ControllerRevision>]) -> i64 {
    sorted.last().map_or(1, |last| last.revision + 1)
}

/// Returns the revision's name, or an empty string.
pub fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// Returns the oldest revisions that exceed the history `limit`. Revisions named in `live` are kept and not counted.
pub fn surplus(sorted: &[Arc<ControllerRevision>], live: &[&str], limit: i32) -> Vec<Arc<ControllerRevision>> {
    let unused: Vec<_> = sorted.iter().filter(|revision| !live.contains(&name(revision))).cloned().collect();
    let keep = usize::try_from(limit).unwrap_or_default();
    let surplus = unused.len().saturating_sub(keep);
    unused.into_iter().take(surplus).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn template(image: &str) -> PodTemplateSpec {
        from_value(json!({
            "metadata": {"labels": {"app": "w"}},
            "spec": {
                "containers": [{
                    "image": image, "imagePullPolicy": "IfNotPresent", "name": "c", "resources": {},
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
                }],
                "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler",
                "securityContext": {}, "terminationGracePeriodSeconds": 0,
            },
        }))
        .expect("a template")
    }

    #[test]
    fn revision_hashes_match_kubernetes() {
        let hashes = ["v1", "v2"].map(|tag| hash_of(&data_of(&template(&format!("example.test/app:{tag}"))), 0));
        assert_eq!(hashes, ["8d5b888d9", "bdcd686fd"]);
    }

    #[test]
    fn template_round_trips_and_oldest_unused_revisions_are_surplus() {
        let revision = |number: i64| -> Arc<ControllerRevision> {
            let data = data_of(&template(&number.to_string()));
            let revision = json!({"metadata": {"name": format!("r{number}")}, "revision": number, "data": data});
            Arc::new(from_value(revision).expect("a ControllerRevision"))
        };
        let mut revisions: Vec<_> = [3, 1, 4, 2].map(revision).to_vec();
        sort(&mut revisions);
        assert!(has_template(&revisions[0], &template("1")) && !has_template(&revisions[0], &template("2")));
        assert_eq!(next(&revisions), 5);

        let names = |limit| {
            surplus(&revisions, &["r4", "r1"], limit)
                .iter()
                .map(|revision| name(revision).to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(0), ["r2", "r3"]);
        assert_eq!(names(1), ["r2"]);
        assert!(names(5).is_empty());
    }
}
