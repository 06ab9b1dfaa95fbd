//! Judges the rollout of a Deployment that the caller writes, with the steps of [`crate::deploy`]. Sites apply their channels with this.

use std::{mem, time::Duration};

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};
use tokio::time::Instant;
use tracing::Instrument;

use crate::{
    AppClient, Error, Goal, Monitor, Progress,
    change::Change,
    deploy::{MIN_READY_SECONDS, prepare_data},
    migrations::Schema,
    objects::Objects,
    revisions, secret, written_files,
};

/// A Deployment whose release command has succeeded, and that is about to be written.
pub struct UnattendedRollout {
    monitor: Monitor,
    schema: Schema,
    goal: Goal,
    /// The template that the Deployment has had so far.
    previous: Option<PodTemplateSpec>,
    /// Set once the Deployment has been written.
    change: Option<Change>,
}

impl UnattendedRollout {
    /// Adapts a Deployment to the state that only this cluster has: its secrets replace variables, and it mounts the volume with its files. The caller must review, prepare and
    /// write the result, also when it restores an earlier version.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn amend(app: &AppClient, desired: &mut Deployment, timeout: Duration) -> Result<(), Error> {
        written_files::attach(app, desired, timeout).await?;
        let Some(spec) = &mut desired.spec else { return Ok(()) };
        if let Some(current) = written_files::current_template(app).await? {
            secret::carry_over(&current, &mut spec.template, &app.name);
        }
        secret::remove_overrides(app, &mut spec.template).await
    }

    /// Runs the release command of `desired`, and starts watching. Until `node_ready_by`, an unschedulable Pod is no failure.
    ///
    /// # Errors
    /// Fails if a required secret is not set, the app has files outside its volumes, or the release command fails.
    pub async fn prepare(
        app: &AppClient,
        desired: &Deployment,
        timeout: Duration,
        node_ready_by: Instant,
    ) -> Result<Self, Error> {
        let selector = revisions::selector(desired)?.to_string();
        let template = revisions::template(desired).cloned().unwrap_or_default();
        let goal = Goal { timeout, needs_brokers: true, node_ready_by: Some(node_ready_by), ..Goal::default() };

        let prepare = async {
            secret::check(app, &secret::required(&template, &app.name)).await?;
            Objects::new(app).wait_for_service_account().await;
            written_files::check(app, desired, timeout).await?;
            let current = app.api::<Deployment>().get_opt(&app.name).await?;
            let previous = current.as_ref().and_then(revisions::template).cloned();
            let schema = prepare_data(app, desired, previous.as_ref(), goal).await?;

            // Their cause may have been fixed, and their backoff would hide that for minutes.
            let mut monitor = Monitor::start(app.clone(), &selector, None).await?;
            monitor.replace_pods(&monitor.failing_pods()).await?;
            Ok(Self { monitor, schema, goal, previous, change: None })
        };
        prepare.instrument(app.span()).await
    }

    /// Waits until the Deployment, as it has been written, is healthy, its database has its migrations, and its new
    /// processes have run for [`MIN_READY_SECONDS`].
    ///
    /// # Errors
    /// Fails as soon as one of its Pods does. Nothing is undone.
    pub async fn wait(&mut self) -> Result<(), Error> {
        let Self { monitor, schema, goal, change, .. } = self;
        let span = monitor.app.span();
        let wait = async {
            let applied = monitor.app.api::<Deployment>().get(&monitor.app.name).await?;
            let change = change.insert(Change::adopt(monitor, applied, None, mem::take(schema), *goal));
            change.wait(monitor).await?;
            change.watch_for_crashes(monitor, Duration::from_secs(MIN_READY_SECONDS.into())).await
        };
        wait.instrument(span).await
    }

    /// After a failure of the version, names the migrations that stay in the database, and the way to undo them.
    pub async fn kept_migrations(&mut self) -> Option<Progress> {
        self.change.as_ref()?.kept_migrations(self.previous.as_ref()).await
    }
}
