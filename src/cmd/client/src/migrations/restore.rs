//! `coracle migrations restore`.
//!
//! The app is rolled back first, because a Pod that has the migrations would apply them again. One commit then replaces
//! the database. Every step before that commit can be repeated, and after it the record names no existing copy.

use std::{collections::BTreeSet, time::Duration};

use cli_base::output::{print_hint, print_line};
use component_base::errors::printable;
use k8s_openapi::api::core::v1::{ConfigMap, PodTemplateSpec};
use kube::{Api, ResourceExt, api::ListParams};
use pod_annotations::{SQLITE_MIGRATIONS, SQLITE_MIGRATIONS_COPY};
use rollout::{
    app::data::{Data, Location, annotations},
    database::LOCK_TIMEOUT,
    migrations::{
        deployed::{Deployed, config_map_name, files_of},
        record,
    },
    task::release,
    update,
};
use sqlite_client::migrations::{DATABASE, Migration, Record, State, current_copy, is_copy_label, last_batch, states};

use crate::{
    ClientError,
    apps::update::print_result,
    events,
    prompt::confirm,
    sql::{SqlError, interruptible, replaced},
};

/// The reason that a database was not restored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum RestoreError {
    #[error(
        "{0} has no copy from before a migration: the database was empty or has been replaced since, or \
         {SQLITE_MIGRATIONS_COPY} was false; `coracle sql restore` restores a snapshot"
    )]
    NoCopy(String),
    #[error("nothing was changed; pass --yes to restore database {0} without a prompt")]
    NotConfirmed(String),
    #[error("database {0} was not restored, because its migrations changed meanwhile; see `coracle migrations list`")]
    Changed(String),
    #[error(
        "the database is restored, but {0} has no revision without these migrations, and its next Pod applies them again; \
         deploy a corrected version instead of scaling up or repeating the Job"
    )]
    NotRolledBack(String),
}

pub async fn run(app: &Deployed, is_confirmed: bool, timeout: u32) -> Result<(), ClientError> {
    let database = app.database(DATABASE);
    let records = app.records(DATABASE).await?;
    let labels: Vec<String> = app.catalog.labels(&app.owner).await?.into_keys().collect();

    let batch = last_batch(&records);
    let time = batch.first().map_or("", |record| record.applied_at.as_str());
    let replaced = replaced::name(DATABASE, time);
    let exists = |copy: &&str| is_copy_label(DATABASE, copy) && labels.iter().any(|label| label == copy);
    let Some(copy) = current_copy(&records).filter(exists) else {
        let later = labels.iter().rfind(|label| label.starts_with(&replaced::name(DATABASE, "")) && **label > replaced);
        let later = match later {
            Some(label) if is_restored(&records, &app.records(label).await?) => label,
            _ => return Err(RestoreError::NoCopy(app.name.clone()).into()),
        };
        print_line(&format!("database {database} is already restored; the replaced state is {}", app.database(later)));
        return Ok(());
    };

    let names: Vec<&str> = batch.iter().map(|record| record.name.as_str()).collect();
    let undone = names.join(", ");
    print_hint(&printable(&format!("This undoes {undone}, and discards every write to {database} since {time}.")));
    if !is_confirmed && !confirm(&format!("Roll back {} and restore its database?", app.name)) {
        return Err(RestoreError::NotConfirmed(database).into());
    }

    let earlier: Vec<Record> = records.iter().filter(|record| !batch.contains(record)).cloned().collect();
    let is_rolled_back = roll_back(app, &earlier, timeout).await?;
    // With an older copy left, a repeated command would go back further.
    for label in labels.iter().filter(|label| is_copy_label(DATABASE, label) && label.as_str() != copy) {
        app.catalog.delete(&app.database(label)).await?;
        print_hint(&format!("deleted the unused copy {}", app.database(label)));
    }
    release::reset(&events::app_client(app.client.clone(), &app.namespace, &app.name)).await?;
    interruptible(replace(app, &records, copy, &replaced)).await?;

    print_line(&printable(&format!("restored database {database} to {time}")));
    replaced::print_location(&app.catalog, &app.database(&replaced));
    app.catalog.delete(&app.database(copy)).await?;
    if is_rolled_back { Ok(()) } else { Err(RestoreError::NotRolledBack(app.name.clone()).into()) }
}

/// Whether `records` are those of `replaced` before its last batch, and not those of an import or a new database.
fn is_restored(records: &[Record], replaced: &[Record]) -> bool {
    let undone = last_batch(replaced);
    let has_run = |record: &&Record| !record.applied_at.is_empty();
    replaced.iter().filter(|record| !undone.contains(record)).filter(has_run).eq(records.iter().filter(has_run))
}

/// Returns once the app has no Pod with a migration that is not in `records`. The result is whether its template has none either.
async fn roll_back(app: &Deployed, records: &[Record], timeout: u32) -> Result<bool, ClientError> {
    let Some(deployment) = &app.deployment else {
        if app.kind != "Job" {
            return Err(rollout::Error::NotDeployment { name: app.name.clone(), kind: app.kind }.into());
        }
        return Ok(false);
    };

    let api = Api::<ConfigMap>::namespaced(app.client.clone(), &app.namespace);
    let have_run = |files: Vec<Migration>| {
        states(&files, records).iter().all(|state| matches!(state, Ok(State::Applied | State::Adoptable)))
    };
    let config_maps = api.list(&ListParams::default()).await?.items;
    let earlier: BTreeSet<String> =
        config_maps.iter().filter(|it| files_of(it).is_ok_and(have_run)).map(ResourceExt::name_any).collect();
    let accept = |template: &PodTemplateSpec| {
        Data::of(template, &app.name).sqlite == Some(Location::Replicated(app.owner.clone()))
            && (!annotations(template).contains_key(SQLITE_MIGRATIONS.key)
                || config_map_name(template).is_some_and(|name| earlier.contains(name)))
    };

    let status = deployment.status.clone().unwrap_or_default();
    let has_other_pods = status.observed_generation < deployment.metadata.generation
        || status.updated_replicas.unwrap_or(0) < status.replicas.unwrap_or(0);
    // The Pods need not be ready, because the migrations may be what breaks them.
    if accept(&app.template) && !has_other_pods {
        return Ok(true);
    }

    let client = events::app_client(app.client.clone(), &app.namespace, &app.name);
    let roll_back = update::roll_back_where(&client, Duration::from_secs(timeout.into()), accept);
    let result = events::until_interrupted(&client, roll_back).await;
    let is_stopped =
        deployment.spec.as_ref().and_then(|spec| spec.replicas) == Some(0) && status.replicas.unwrap_or(0) == 0;
    if is_stopped && matches!(result, Err(ClientError::Rollout(rollout::Error::NoEarlierRevision(_)))) {
        return Ok(false);
    }
    if result.is_err() {
        print_hint(&format!(
            "The database is unchanged. If {0} has no revision without these migrations that can start before the \
             restore, run `coracle scale {0} 0 -n {1}` first",
            app.name, app.namespace
        ));
    }
    if let Some(restored) = result? {
        print_result(&app.client, &restored).await;
    }
    Ok(true)
}

/// Saves the database as `replaced`, and replaces it with `copy`. Writers wait, so that each write is in one of the two.
async fn replace(app: &Deployed, records: &[Record], copy: &str, replaced: &str) -> Result<(), ClientError> {
    let open = |label: &str| app.catalog.open(&app.database(label));
    let replacing = async {
        let database = open(DATABASE);
        let mut saved = replaced::prefill(&database, &open(replaced)).await?;

        let mut lock = database.lock(LOCK_TIMEOUT).await?;
        let source = open(copy).snapshot().await?;
        if source.size() == 0 || record::read(lock.snapshot())? != records {
            return Ok(false);
        }
        saved.replace(lock.snapshot()).await?;
        lock.replace(&source).await?;
        Ok::<bool, SqlError>(true)
    };
    if replacing.await? { Ok(()) } else { Err(RestoreError::Changed(app.database(DATABASE)).into()) }
}
