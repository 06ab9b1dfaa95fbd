//! Writes a Deployment, and restores the version that served if the change fails.

use std::time::Duration;

use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentSpec, DeploymentStrategy},
    core::v1::PodTemplateSpec,
};
use kube::{
    Client, ResourceExt,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    AppClient, Error, Goal, Monitor, Progress, Provenance, Rollout, Warning,
    migrations::Schema,
    revisions::{self, FAILED_REVISION, FAULTY_REVISION, Revisions},
};

/// Earlier releases deploy with server-side apply, and take over the fields of this manager first.
const MANAGER: &str = "coracle-update";
/// Long enough for restored Pods to start, if the strategy `Recreate` has stopped them.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of a Deployment to replace.
#[derive(Clone, Default)]
pub struct Request {
    pub template: Option<PodTemplateSpec>,
    pub strategy: Option<DeploymentStrategy>,
    pub replicas: Option<i32>,
    /// Recorded if the template differs.
    pub provenance: Option<Provenance>,
}

/// A change that has been written. It must end with [`Self::wait`], and with [`Self::undo`] if anything fails.
#[must_use]
pub struct Change {
    pub applied: Deployment,
    pub rollout: Rollout,
    /// The spec that served before. It is `None` if no revision has ever served.
    fallback: Option<DeploymentSpec>,
    schema: Schema,
    /// Set by [`Self::wait`].
    has_new_process: bool,
}

impl Change {
    /// Follows a Deployment as it is: a new one, or one whose rollout an earlier command has started.
    pub fn adopt(
        monitor: &Monitor,
        applied: Deployment,
        fallback: Option<DeploymentSpec>,
        schema: Schema,
        goal: Goal,
    ) -> Self {
        let rollout = Rollout::of_deployment(applied.clone(), goal, &monitor.observation(), Instant::now());
        Self { applied, rollout, fallback, schema, has_new_process: false }
    }

    /// Writes `request`.
    ///
    /// # Errors
    /// Fails without a change if the Deployment is paused, or no longer has the template of `revisions`.
    pub async fn apply(
        monitor: &mut Monitor,
        mut revisions: Revisions,
        mut request: Request,
        schema: Schema,
        goal: Goal,
    ) -> Result<Self, Error> {
        let AppClient { client, name, .. } = &monitor.app;
        if let Some(template) = &mut request.template {
            if revisions.spec().paused == Some(true) {
                return Err(Error::Paused(name.clone()));
            }
            // Only a container that starts applies migrations.
            if schema.has_pending() && revisions.has_pods(template) {
                revisions::restart(template);
            }
        }

        loop {
            let spec = revisions.spec();
            if let Some(template) = request.template.as_ref().filter(|template| **template != spec.template) {
                revisions.trim(client, template).await;
                revisions.record_outcome(client).await;
            }

            if let Some(applied) = patch(client, &revisions.deployment, &request, false).await? {
                // A failed scale must not end the rollout of another tool.
                let fallback = if request.template.is_some() { revisions.fallback() } else { Some(spec) };
                return Ok(Self::adopt(monitor, applied, fallback, schema, goal));
            }

            // The status has changed, and the version that serves may have too.
            let latest = revisions::refresh(client, &revisions.deployment).await?;
            revisions = Revisions::read(client, latest.ok_or_else(|| Error::Superseded(name.clone()))?).await?;
        }
    }

    /// Waits until the change has rolled out, and the database has the version's migrations.
    pub async fn wait(&mut self, monitor: &mut Monitor) -> Result<(), Error> {
        monitor.next(&mut self.rollout).await?;
        self.has_new_process = self.rollout.has_new_process(&monitor.observation());
        self.schema.verify(&monitor.app, revisions::replicas(&self.applied) > 0).await
    }

    /// Follows [`Self::wait`], and fails if a process that the change has started crashes within `duration`.
    pub async fn watch_for_crashes(&mut self, monitor: &mut Monitor, duration: Duration) -> Result<(), Error> {
        if !self.has_new_process || duration.is_zero() {
            return Ok(());
        }

        monitor.app.report(Progress::TrialStarted { name: monitor.app.name.clone(), duration });
        self.rollout.start_trial(&monitor.observation(), Instant::now() + duration);
        monitor.next(&mut self.rollout).await.map(drop)
    }

    /// Sets the replicas as a part of this change, and waits for the result.
    pub async fn scale(&mut self, monitor: &mut Monitor, replicas: i32) -> Result<(), Error> {
        let request = |_: &Deployment| Request { replicas: Some(replicas), ..Request::default() };
        self.amend(monitor, request, self.rollout.goal).await?;
        monitor.next(&mut self.rollout).await.map(drop)
    }

    /// Marks the revision as failed, restores the spec that served, and reports the result. Returns whether the Deployment has that spec
    /// now. A newer template or scale of another command stays.
    pub async fn undo(&mut self, monitor: &mut Monitor) -> bool {
        let revisions = Revisions::read(&monitor.app.client, self.applied.clone()).await.ok();
        let fallback = self.fallback.take();
        let previous = fallback.as_ref().map(|spec| &spec.template);
        if previous != revisions::template(&self.applied)
            && let Some(current) = revisions.as_ref().and_then(Revisions::current)
        {
            current.set_failed(&monitor.app.client, true).await;
        }

        let mut is_restored = false;
        if let Some(fallback) = &fallback {
            let provenance = revisions.and_then(|revisions| revisions.provenance(&fallback.template));
            match self.restore(monitor, fallback, provenance.map(Provenance::renew)).await {
                Ok(()) => is_restored = true,
                // The migrations now belong to the other command's version.
                Err(Error::Superseded(_)) => return false,
                Err(source) => monitor.app.report(Warning::NotRestored { name: monitor.app.name.clone(), source }),
            }
        }
        if let Some(kept) = self.kept_migrations(previous).await {
            monitor.app.report(kept);
        }
        is_restored
    }

    /// After a failure, names the migrations that the database now has and that the `previous` template lacks.
    pub async fn kept_migrations(&self, previous: Option<&PodTemplateSpec>) -> Option<Progress> {
        self.schema.kept_after_failure(previous).await
    }

    async fn restore(
        &mut self,
        monitor: &mut Monitor,
        fallback: &DeploymentSpec,
        provenance: Option<Provenance>,
    ) -> Result<(), Error> {
        let failed = self.applied.spec.clone().unwrap_or_default();
        // Fewer replicas cannot be the cause of a failure.
        let was_scaled_up = failed.replicas > fallback.replicas;
        if failed.template == fallback.template && !was_scaled_up {
            return Ok(());
        }

        let failed_replicas = revisions::replicas(&self.applied);
        let request = |latest: &Deployment| Request {
            template: Some(fallback.template.clone()),
            strategy: fallback.strategy.clone(),
            replicas: fallback.replicas.filter(|_| was_scaled_up && revisions::replicas(latest) == failed_replicas),
            provenance: provenance.clone(),
        };
        // The Service is restored later, and selects the restored Pods now only if they have its port.
        let has_service = self.rollout.goal.has_service && port_name(&failed) == port_name(fallback);
        self.amend(monitor, request, Goal { timeout: RESTORE_TIMEOUT, has_service, ..Goal::default() }).await?;

        let is_ready = match monitor.next(&mut self.rollout).await {
            Ok(_) => true,
            Err(error @ Error::Superseded(_)) => return Err(error),
            Err(_) => false,
        };
        let what = if failed.template == fallback.template { "scale" } else { "version" };
        monitor.app.report(Progress::Restored { name: monitor.app.name.clone(), what, is_ready });
        Ok(())
    }

    /// Writes the Deployment again, unless it has been superseded, and starts judging that write.
    async fn amend(
        &mut self,
        monitor: &Monitor,
        request: impl Fn(&Deployment) -> Request,
        goal: Goal,
    ) -> Result<(), Error> {
        while let Some(latest) = revisions::refresh(&monitor.app.client, &self.applied).await? {
            if let Some(applied) = patch(&monitor.app.client, &latest, &request(&latest), false).await? {
                self.rollout = Rollout::of_deployment(applied.clone(), goal, &monitor.observation(), Instant::now());
                self.applied = applied;
                return Ok(());
            }
        }
        Err(Error::Superseded(monitor.app.name.clone()))
    }
}

/// Replaces the requested fields as a whole, whoever has set them. Returns `None` if the Deployment has changed since `known`, which a dry
/// run ignores.
pub async fn patch(
    client: &Client,
    known: &Deployment,
    request: &Request,
    is_dry_run: bool,
) -> kube::Result<Option<Deployment>> {
    let replacement = |mut value: Value| {
        value["$patch"] = "replace".into();
        value
    };

    let mut patch = json!({});
    if !is_dry_run {
        patch["metadata"]["resourceVersion"] = known.resource_version().into();
    }
    if let Some(replicas) = request.replicas {
        patch["spec"]["replicas"] = replicas.into();
    }
    if let Some(strategy) = &request.strategy {
        patch["spec"]["strategy"] = replacement(json!(strategy));
    }
    if request.template.is_some() && request.template.as_ref() != revisions::template(known) {
        patch["spec"]["template"] = replacement(json!(request.template));
        // `kubectl rollout undo` copies a revision's annotations here, and the controller would copy them to the next one.
        let provenance = request.provenance.as_ref().map(Provenance::encode);
        patch["metadata"]["annotations"] =
            json!({Provenance::ANNOTATION: provenance, FAILED_REVISION: null, FAULTY_REVISION: null});
    }

    let parameters =
        PatchParams { field_manager: Some(MANAGER.to_owned()), dry_run: is_dry_run, ..PatchParams::default() };
    match revisions::api(client, known).patch(&known.name_any(), &parameters, &Patch::Strategic(patch)).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
        result => result.map(Some),
    }
}

fn port_name(spec: &DeploymentSpec) -> Option<&String> {
    spec.template.spec.as_ref()?.containers.first()?.ports.as_ref()?.first()?.name.as_ref()
}
