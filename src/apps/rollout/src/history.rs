//! Describes the revisions of an app, and what each has changed.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::Serialize;
use serde_json::json;

use crate::{
    AppClient, Error, migrations,
    revisions::{Revision, Revisions, restarted_at, without_restart},
    update::get_deployment,
};

/// The fields of a container that a change is named after.
const CONTAINER_FIELDS: [(&str, &str); 6] = [
    ("image", "image"),
    ("args", "arguments"),
    ("env", "environment"),
    ("envFrom", "secrets"),
    ("resources", "resources"),
    ("startupProbe", "health check"),
];

/// One revision.
#[derive(Serialize)]
pub struct Entry {
    /// Its current number.
    pub revision: u64,
    /// When it was written or restored, in whole seconds.
    pub created: Option<Timestamp>,
    /// `current`, `serving`, `unfinished`, `failed` or `replaced`.
    pub status: &'static str,
    /// The image of each container.
    pub images: Vec<String>,
    /// The names of the settings that differ from those of its predecessor.
    pub changes: Vec<String>,
    /// `None` for a revision of another tool.
    pub author: Option<String>,
    /// See [`crate::describe_commit`].
    pub commit: Option<String>,
}

/// Lists the app's revisions, oldest first.
///
/// # Errors
/// Fails if the app is no Deployment, or a request fails.
pub async fn read(app: &AppClient) -> Result<Vec<Entry>, Error> {
    let mut revisions = Revisions::read(&app.client, get_deployment(app).await?).await?;
    revisions.read_traps(&app.client).await;
    Ok(revisions.all.iter().map(|revision| Entry::new(&revisions, revision)).collect())
}

impl Entry {
    fn new(revisions: &Revisions, revision: &Revision) -> Self {
        let is_this = |other: Option<&Revision>| other.is_some_and(|other| other.number == revision.number);
        let status = match is_this(revisions.current()) {
            true if revisions.is_finished() => "current",
            _ if is_this(revisions.outgoing()) => "serving",
            _ if revision.has_failed() || revision.is_faulty() => "failed",
            true => "unfinished",
            false => "replaced",
        };

        let predecessor = revisions.find(revision.number.saturating_sub(1));
        let changes = match (revision.earlier_numbers().last(), predecessor) {
            (Some(number), _) => vec![format!("restored revision {number}")],
            (None, Some(old)) => changes(&old.template, &revision.template).into_iter().map(str::to_owned).collect(),
            (None, None) => Vec::new(),
        };

        // A restored revision is newer than its ReplicaSet.
        let provenance = revisions.provenance(&revision.template);
        let created = revision.set.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let created = provenance.as_ref().map(|provenance| provenance.time).or(created);
        let containers = revision.template.spec.iter().flat_map(|spec| &spec.containers);
        Self {
            revision: revision.number,
            created: created.and_then(|time| Timestamp::from_second(time.as_second()).ok()),
            status,
            images: containers.filter_map(|container| container.image.clone()).collect(),
            changes,
            author: provenance.as_ref().map(|provenance| provenance.author.clone()),
            commit: provenance.and_then(|provenance| provenance.commit),
        }
    }
}

/// Names the differences between two templates. It never includes values, which may be secret.
fn changes(old: &PodTemplateSpec, new: &PodTemplateSpec) -> Vec<&'static str> {
    let values = |template: &PodTemplateSpec, field: &str| -> Vec<_> {
        let containers = template.spec.iter().flat_map(|spec| &spec.containers);
        containers.map(|container| json!(container)[field].take()).collect()
    };
    let fields = CONTAINER_FIELDS.into_iter().filter(|(field, _)| values(old, field) != values(new, field));
    let mut changes: Vec<_> = fields.map(|(_, name)| name).collect();

    if migration_sources(old) != migration_sources(new) {
        changes.push("migrations");
    }
    if changes.is_empty() && without_restart(old) != without_restart(new) {
        changes.push("other settings");
    }
    if restarted_at(old) != restarted_at(new) {
        changes.push("restart");
    }
    changes
}

/// Returns the ConfigMaps of a template that has migrations. They are named by content.
fn migration_sources(template: &PodTemplateSpec) -> Option<Vec<&String>> {
    template.metadata.as_ref()?.annotations.as_ref()?.get(migrations::ANNOTATION.0)?;
    let volumes = template.spec.as_ref()?.volumes.iter().flatten();
    Some(volumes.filter_map(|volume| Some(&volume.config_map.as_ref()?.name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revisions::tests::revisions;

    #[test]
    fn entries_name_their_status_and_changes() {
        let revisions = revisions(&[("a", 0), ("a'", 3), ("b'!", 0), ("c'", 0)], false);
        let entries = revisions.all.iter().map(|revision| Entry::new(&revisions, revision));
        let rows: Vec<_> = entries.map(|entry| format!("{} {}", entry.status, entry.changes.join(","))).collect();

        assert_eq!(rows, ["replaced ", "serving restart", "failed image", "unfinished image"]);
    }
}
