//! Runs the cron triggers of a new DaemonSet on every node.
//!
//! Earlier releases ran each tick on one node, and their DaemonSets keep that. The ControllerRevisions tell them apart: the first one
//! gets the annotation, and each later one inherits it. So the DaemonSet stays as its user wrote it.

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet},
    core::v1::PodTemplateSpec,
};
use kube::ResourceExt;
use pod_annotations::CRON_ON_EVERY_REPLICA;

/// Returns `set` with the annotations of the revision that follows `previous`.
pub fn annotate_revision(set: &DaemonSet, previous: Option<&ControllerRevision>) -> DaemonSet {
    let mut set = set.clone();
    if previous.is_none_or(runs_on_every_node) {
        set.annotations_mut().insert(CRON_ON_EVERY_REPLICA.key.to_owned(), true.to_string());
    }
    set
}

/// Gives `template` the default of its `revision`.
pub fn annotate_template(template: &mut PodTemplateSpec, revision: &ControllerRevision) {
    if runs_on_every_node(revision) {
        let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.entry(CRON_ON_EVERY_REPLICA.key.to_owned()).or_insert_with(|| true.to_string());
    }
}

fn runs_on_every_node(revision: &ControllerRevision) -> bool {
    revision.annotations().get(CRON_ON_EVERY_REPLICA.key).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_revision(previous: Option<&ControllerRevision>) -> ControllerRevision {
        ControllerRevision {
            metadata: annotate_revision(&DaemonSet::default(), previous).metadata,
            ..Default::default()
        }
    }

    /// Returns the annotation of a Pod whose template has the value `own`.
    fn pod_annotation(revision: &ControllerRevision, own: Option<&str>) -> Option<String> {
        let mut template = PodTemplateSpec::default();
        let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.extend(own.map(|value| (CRON_ON_EVERY_REPLICA.key.to_owned(), value.to_owned())));

        annotate_template(&mut template, revision);
        template.metadata?.annotations?.remove(CRON_ON_EVERY_REPLICA.key)
    }

    #[test]
    fn default_applies_to_all_revisions_of_a_new_daemon_set() {
        let second = next_revision(Some(&next_revision(None)));

        assert_eq!(pod_annotation(&second, None).as_deref(), Some("true"));
        assert_eq!(pod_annotation(&second, Some("false")).as_deref(), Some("false"));
    }

    #[test]
    fn daemon_set_of_an_earlier_release_keeps_its_behaviour_after_an_update() {
        assert_eq!(pod_annotation(&next_revision(Some(&ControllerRevision::default())), None), None);
    }
}
