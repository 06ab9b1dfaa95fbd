//! Compares a version's migrations with its database, before and after its rollout.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};
use sqlite_client::migrations::{DATABASE, Migration, Record, State, current_copy, last_batch, states};

use super::{
    MigrationsError,
    deployed::{Deployed, config_map_name, read_files},
};
use crate::{AppClient, Error, Progress, Warning, revisions};

/// The difference between the migrations of a version and those of its database. The default is none.
#[derive(Default)]
pub struct Schema {
    /// `None` unless the database is replicated and readable.
    deployed: Option<Deployed>,
    files: Vec<Migration>,
    pending: Vec<String>,
}

impl Schema {
    /// Compares the template of `desired` with its database. A database that is out of reach is taken to have the migrations of
    /// the `current` template.
    pub async fn compare(
        app: &AppClient,
        desired: &Deployment,
        current: Option<&PodTemplateSpec>,
    ) -> Result<Self, Error> {
        let AppClient { client, namespace, .. } = app;
        let template = revisions::template(desired).cloned().unwrap_or_default();
        if config_map_name(&template).is_none() {
            return Ok(Self::default());
        }
        let files = match read_files(client, namespace, &template).await {
            Ok(files) => files,
            // If the files are missing or invalid, the new Pods fail. The user may also just lack access to them.
            Err(error) if error.is_unreadable_migration() => {
                app.report(Warning::MigrationsUnchecked(error));
                return Ok(Self::default());
            }
            Err(error) => return Err(error),
        };

        let database = async {
            let deployed = Deployed::of_deployment(client, desired.clone()).await?;
            Ok::<_, Error>((deployed.records(DATABASE).await?, deployed))
        };
        let (deployed, pending) = match database.await {
            Ok((records, deployed)) => (Some(deployed), pending(&files, &records)),
            Err(Error::Migrations(MigrationsError::Ephemeral(_))) => return Ok(Self::default()),
            Err(error) => {
                if !matches!(error, Error::Migrations(_)) {
                    app.report(Warning::MigrationsUnchecked(error));
                }
                let earlier = read_files(client, namespace, current.unwrap_or(&template)).await.unwrap_or_default();
                let names = files.iter().map(|file| file.name.clone());
                (None, names.filter(|name| earlier.iter().all(|file| file.name != *name)).collect())
            }
        };
        Ok(Self { deployed, files, pending })
    }

    /// Whether the database lacks one of the version's migrations.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Names the migrations that the rollout has applied.
    ///
    /// # Errors
    /// Fails if one is pending although the app has Pods.
    pub async fn verify(&self, app: &AppClient, has_pods: bool) -> Result<(), Error> {
        if let Some(deployed) = self.deployed.as_ref().filter(|_| has_pods) {
            let names = pending(&self.files, &deployed.records(DATABASE).await?);
            if !names.is_empty() {
                return Err(MigrationsError::StillPending { app: app.name.clone(), names }.into());
            }
        }

        if self.has_pending() {
            let names = self.pending.clone();
            app.report(if has_pods { Progress::MigrationsApplied(names) } else { Progress::MigrationsDeferred(names) });
        }
        Ok(())
    }

    /// After a failed rollout, names the migrations that the database now has and that the `previous` template lacks.
    pub async fn kept_after_failure(&self, previous: Option<&PodTemplateSpec>) -> Option<Progress> {
        let app @ Deployed { client, namespace, name, .. } = self.deployed.as_ref()?;
        let records = app.records(DATABASE).await.ok()?;
        let known = read_files(client, namespace, &previous.cloned().unwrap_or_default()).await.ok()?;

        let names = last_batch(&records).into_iter().map(|record| record.name.clone());
        let names: Vec<String> = names.filter(|name| known.iter().all(|file| file.name != *name)).collect();
        if names.is_empty() {
            return None;
        }

        // Without a previous version, the failed Pods stay, and would run the migrations again.
        let stop =
            if previous.is_none() { format!("`coracle scale {name} 0 -n {namespace}` and ") } else { String::new() };
        let advice = if current_copy(&records).is_some() {
            format!(". To undo them, run {stop}`coracle migrations restore {name} -n {namespace}`")
        } else if names.len() == records.len() {
            let owner = app.sql_argument();
            format!(". To discard all its data instead, run {stop}`coracle sql delete {owner} -n {namespace}`")
        } else {
            String::new()
        };
        Some(Progress::MigrationsKept { names, advice })
    }
}

/// Includes the files that conflict with a record, whose error a new Pod reports.
fn pending(files: &[Migration], records: &[Record]) -> Vec<String> {
    let states = files.iter().zip(states(files, records));
    let pending = states.filter(|(_, state)| !matches!(state, Ok(State::Applied | State::Adoptable)));
    pending.map(|(file, _)| file.name.clone()).collect()
}
