//! Finds the data of an app that is deleted, and the migrations that a version predates. Each description is a verb phrase.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use pod_annotations::placement::BLOBS_LABEL;
use sqlite_client::migrations::{DATABASE, Migration, Source};

use super::removals::Snapshot;
use crate::{
    AppClient, Error,
    app::data::{Data, Location},
    database::Catalog,
    migrations::{
        MigrationsError,
        deployed::{Deployed, config_map_name, files_of, read_files},
    },
};

/// Describes the `data` of a deleted app that no app of `after` uses.
pub async fn abandoned(app: &AppClient, data: &Data, after: &Snapshot) -> Option<String> {
    let heirs = Vec::from_iter(after.apps(&app.namespace).map(|heir| heir.data));
    let is_mounted = |claim: &str| heirs.iter().flat_map(|heir| &heir.volumes).any(|mount| mount.claim == claim);
    let is_used = |location| heirs.iter().flat_map(Data::locations).any(|(_, used)| used == Some(location));

    let volumes = data.volumes.iter().filter(|mount| !is_mounted(&mount.claim));
    let mut left = Vec::from_iter(volumes.map(ToString::to_string));
    for (kind, location) in data.locations() {
        if let Some(location) = location
            && !is_used(location)
            && may_have_data(app, location).await
        {
            left.push(kind.describe(location));
        }
    }
    (!left.is_empty()).then(|| format!("is renamed or removed, and leaves {}", left.join(", ")))
}

/// Whether `location` may have data of one app. Only replicated databases can be listed.
async fn may_have_data(app: &AppClient, location: &Location) -> bool {
    let (owner, is_blobs) = match location {
        Location::NamespaceStore => return false,
        Location::Replicated(owner) => (owner, false),
        Location::ReplicatedBlobs(owner) => (owner, true),
        _ => return true,
    };
    let labels = Catalog::new(app.client.clone(), app.namespace.clone()).labels(owner).await;
    labels.ok().is_none_or(|labels| labels.keys().any(|label| (label == BLOBS_LABEL) == is_blobs))
}

/// Like [`missing_migrations`], if `new` lacks a file of `old`. The user has been told of those that `old` lacks too.
pub async fn dropped_migrations(
    app: &AppClient,
    old: &PodTemplateSpec,
    new: &PodTemplateSpec,
    after: &Snapshot,
) -> Result<Option<String>, Error> {
    let Some([old, new]) = read_names(app, old, new, after).await? else { return Ok(None) };
    Ok(if later(&new, &old).is_empty() { None } else { compare_with_database(app, old, &new).await })
}

/// Describes the applied migrations that the template `new` lacks.
pub async fn missing_migrations(
    app: &AppClient,
    old: &PodTemplateSpec,
    new: &PodTemplateSpec,
) -> Result<Option<String>, Error> {
    let Some([old, new]) = read_names(app, old, new, &Snapshot::default()).await? else { return Ok(None) };
    Ok(compare_with_database(app, old, &new).await)
}

/// Returns the names of the migrations of both templates, unless neither has any. The ConfigMap of `new` may be only in `after`.
async fn read_names(
    app: &AppClient,
    old: &PodTemplateSpec,
    new: &PodTemplateSpec,
    after: &Snapshot,
) -> Result<Option<[Vec<String>; 2]>, Error> {
    let AppClient { client, namespace, .. } = app;
    let files = async {
        let new = match config_map_name(new).and_then(|name| after.find("ConfigMap", namespace, name)) {
            Some(config_map) => files_of(&config_map)?,
            None => read_files(client, namespace, new).await?,
        };
        Ok::<_, Error>([read_files(client, namespace, old).await?, new])
    };

    let names = |files: Vec<Migration>| files.into_iter().map(|file| file.name).collect();
    match files.await {
        Ok(files) => Ok(files.iter().any(|files| !files.is_empty()).then(|| files.map(names))),
        // Pods do not start with files that are missing or invalid.
        Err(error) if error.is_unreadable_migration() => Ok(None),
        Err(error) => Err(error),
    }
}

/// A database that is out of reach is taken to have the migrations `old`.
async fn compare_with_database(app: &AppClient, old: Vec<String>, new: &[String]) -> Option<String> {
    let records = async { Ok(Deployed::get(&app.client, &app.namespace, &app.name).await?.records(DATABASE).await?) };
    let applied = match records.await {
        Ok(records) => records.into_iter().filter(|it| it.source == Source::Coracle).map(|it| it.name).collect(),
        Err(Error::Migrations(MigrationsError::Ephemeral(_))) => return None,
        Err(_) => old,
    };

    let names = later(new, &applied).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "lacks the applied migrations {names}, so its queries may fail (`coracle migrations restore` returns the code and the \
             database together)"
        )
    })
}

/// Returns the `applied` migrations that have no file, except for the oldest ones, which a project may delete.
fn later<'a>(files: &[String], applied: &'a [String]) -> Vec<&'a str> {
    let first = applied.iter().position(|name| files.contains(name)).unwrap_or(0);
    applied[first..].iter().filter(|name| !files.contains(name)).map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_old_files_are_not_later_migrations() {
        let files = ["2_b", "4_d"].map(str::to_owned);
        let applied = ["1_a", "2_b", "3_c", "4_d", "5_e"].map(str::to_owned);

        assert_eq!(later(&files, &applied), ["3_c", "5_e"]);
        assert_eq!(later(&[], &applied[..1]), ["1_a"]);
    }
}
