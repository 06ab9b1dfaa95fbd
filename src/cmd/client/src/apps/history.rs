//! `coracle history`.

use apimachinery::duration;
use clap::Args;
use component_base::{Clock, SystemClock};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::Serialize;
use serde_json::json;

use super::{Target, update::get_deployment};
use crate::{
    CliError, migrations,
    output::{Format, print_json},
    rollout::revisions::{Revision, Revisions, restarted_at, without_restart},
    table::print_table,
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
const DIGEST_CHARS: usize = 12;

/// Arguments of `coracle history`.
#[derive(Debug, Args)]
pub struct History {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

/// One revision in the output.
#[derive(Serialize)]
struct Entry {
    revision: u64,
    created: Option<String>,
    #[serde(skip)]
    age: String,
    status: &'static str,
    images: Vec<String>,
    changes: Vec<String>,
    author: Option<String>,
    commit: Option<String>,
}

impl History {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let (namespace, name) = self.target.resolve()?;
        let client = self.target.scope.cluster.client()?;
        let mut revisions = Revisions::read(&client, get_deployment(&client, &namespace, &name).await?).await?;
        revisions.read_traps(&client).await;
        let entries: Vec<_> = revisions.all.iter().map(|revision| Entry::new(&revisions, revision)).collect();

        if self.format.is_json() {
            print_json(&json!(entries));
        } else {
            let headings = ["REVISION", "AGE", "STATUS", "IMAGE", "CHANGES", "AUTHOR", "COMMIT"];
            print_table(&headings, entries.into_iter().map(Entry::into_row));
        }
        Ok(())
    }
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
        // This host's clock may be behind that of the server.
        let age = created.map(|time| duration::human(duration::whole_seconds(time, SystemClock.now()).max(0)));
        let containers = revision.template.spec.iter().flat_map(|spec| &spec.containers);
        Self {
            revision: revision.number,
            created: created.map(|time| format!("{time:.0}")),
            age: age.unwrap_or_default(),
            status,
            images: containers.filter_map(|container| container.image.clone()).collect(),
            changes,
            author: provenance.as_ref().map(|provenance| provenance.author.clone()),
            commit: provenance.and_then(|provenance| provenance.commit),
        }
    }

    fn into_row(self) -> [String; 7] {
        let images: Vec<_> = self.images.iter().map(|image| abbreviate(image)).collect();
        [
            self.revision.to_string(),
            self.age,
            self.status.to_owned(),
            images.join(" "),
            self.changes.join(", "),
            self.author.unwrap_or_default(),
            self.commit.unwrap_or_default(),
        ]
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

/// Shortens a reference with a digest to its last path segment and the start of the digest.
fn abbreviate(image: &str) -> String {
    let Some((repository, digest)) = image.split_once("@sha256:") else { return image.to_owned() };
    let name = repository.rsplit('/').next().unwrap_or(repository);
    format!("{name}@{}", digest.get(..DIGEST_CHARS).unwrap_or(digest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::revisions::tests::revisions;

    #[test]
    fn entries_name_their_status_and_changes() {
        let revisions = revisions(&[("a", 0), ("a'", 3), ("b'!", 0), ("c'", 0)], false);
        let entries = revisions.all.iter().map(|revision| Entry::new(&revisions, revision));
        let rows: Vec<_> = entries.map(|entry| format!("{} {}", entry.status, entry.changes.join(","))).collect();

        assert_eq!(rows, ["replaced ", "serving restart", "failed image", "unfinished image"]);
    }

    #[test]
    fn only_references_with_a_digest_are_abbreviated() {
        assert_eq!(abbreviate("registry.example/default/shop@sha256:0123456789abcdef"), "shop@0123456789ab");
        assert_eq!(abbreviate("registry.example/shop:v1"), "registry.example/shop:v1");
    }
}
