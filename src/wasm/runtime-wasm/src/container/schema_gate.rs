//! Holds a new container back until its SQLite schema files and migrations have been applied.
//!
//! Until then it is not ready, its command does not run and it takes no messages. A file that fails makes it exit, so a rolling
//! update keeps the previous version.

use std::{mem, sync::atomic::Ordering, time::Duration};

use component_base::Backoff;
use futures::FutureExt;
use pod_annotations::{SQLITE_MIGRATIONS, SQLITE_SCHEMA};
use wasm_capabilities::{SchemaError, SchemaFiles};

use super::{Container, environment::ContainerResources, exit::ExitStatus, guest::Guests, spec::ContainerSpec};
use crate::trigger::Task;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Returns the guests' schema files and migrations. Warns if the Pod has some and no guest imports SQLite.
pub(super) fn files(spec: &ContainerSpec, guests: &Guests) -> Box<[SchemaFiles]> {
    let files: Box<[SchemaFiles]> =
        guests.all().iter().filter_map(|guest| guest.environment.capabilities.schema_files()).collect();
    if files.is_empty() {
        for dir in [SQLITE_SCHEMA.key, SQLITE_MIGRATIONS.key].iter().filter_map(|key| spec.pod.annotations.get(*key)) {
            let message = format!("The SQL files in {dir} do not run, because the guest does not import SQLite");
            guests.environment().container.warn_at_start("SchemaIgnored", message);
        }
    }
    files
}

impl Container {
    /// Returns a task that runs `task` after the schema files.
    pub(crate) fn after_schema_files(&self, task: Task) -> Task {
        if self.schema_files.is_empty() {
            return task;
        }

        let files = self.schema_files.clone();
        let resources = self.environment.container.clone();
        let stopping = self.triggers.invoker.as_ref().map_or(&self.kill, |invoker| &invoker.drain).clone();
        // A message trigger has its own conditions for readiness, and does not update them before it runs.
        let was_ready = replace_readiness(&resources, false);
        resources.awaits_schema.store(true, Ordering::Relaxed);

        let run = async move {
            match stopping.run_until_cancelled(apply(&files, &resources)).await {
                Some(Ok(())) => {
                    resources.awaits_schema.store(false, Ordering::Relaxed);
                    replace_readiness(&resources, was_ready);
                }
                Some(Err(error)) => {
                    resources.report(&error);
                    return ExitStatus::new(1, &error.to_string());
                }
                // The task returns at once, with the exit status of a stopped container.
                None => {}
            }
            task.run.await
        };
        Task { executor: task.executor, run: run.boxed() }
    }
}

/// Retries while a database is unreachable or locked, as it is while another replica runs the same file.
async fn apply(files: &[SchemaFiles], resources: &ContainerResources) -> Result<(), SchemaError> {
    for files in files {
        let mut backoff = BACKOFF;
        while let Err(error) = files.apply_all().await {
            if !error.is_transient() {
                return Err(error);
            }
            if backoff.failures() == 0 {
                resources.warn("SchemaPending", format!("{error}; retrying"));
            }
            backoff.wait().await;
        }
    }
    Ok(())
}

fn replace_readiness(resources: &ContainerResources, mut is_ready: bool) -> bool {
    resources.health().send_modify(|health| {
        health.revision += 1;
        mem::swap(&mut health.is_ready, &mut is_ready);
    });
    is_ready
}
