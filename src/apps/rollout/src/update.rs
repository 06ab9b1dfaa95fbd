//! Scales, restarts and rolls back a Deployment. A change that fails is undone.

use std::{collections::BTreeSet, future::ready, time::Duration};

use k8s_openapi::api::{apps::v1::Deployment, autoscaling::v2::HorizontalPodAutoscaler, core::v1::PodTemplateSpec};
use kube::{ResourceExt, api::ListParams};
use serde_json::json;
use tracing::Instrument;

use crate::{
    AppClient, Error, Goal, Monitor, Progress, Provenance, Warning,
    app::{App, data::annotations},
    change::{Change, Request},
    deploy::prepare_data,
    guards::{
        self,
        removals::{self, Snapshot},
    },
    migrations::Schema,
    objects::is_managed,
    revisions::{self, Revision, Revisions, without_restart},
    secret,
    task::release,
    written_files,
};

/// A Deployment that is about to change.
struct Updater<'a> {
    app: &'a AppClient,
    revisions: Revisions,
    monitor: Monitor,
    goal: Goal,
}

/// Replaces the app's Pods, and waits until the new ones are ready.
///
/// # Errors
/// Fails if they do not become ready within `timeout`, after restoring the template that serves.
pub async fn restart(app: &AppClient, timeout: Duration) -> Result<App, Error> {
    roll(app, timeout, false, |_| {}, ready(())).await
}

/// Sets the number of the app's Pods, and waits until they are ready.
///
/// # Errors
/// Fails if an autoscaler would undo that, and otherwise like [`restart`].
pub async fn scale(app: &AppClient, timeout: Duration, replicas: i32) -> Result<App, Error> {
    let mut updater = Updater::start(app, timeout).await?;
    check_autoscalers(app, "Deployment", replicas).await?;
    updater.finish_rollout().await?;

    let request = Request { replicas: Some(replicas), ..Request::default() };
    updater.apply(request, Schema::default(), ready(())).await
}

/// Returns to the revision `number`, or else to the last one that has not failed and differs by more than a restart. If that
/// puts the app's data at risk, it reports why, and awaits `confirm`.
///
/// # Errors
/// Fails if there is no such revision or `confirm` returns `false`, and otherwise like [`restart`].
pub async fn roll_back(
    app: &AppClient,
    timeout: Duration,
    number: Option<u64>,
    confirm: impl Future<Output = bool>,
) -> Result<App, Error> {
    written_files::check_deployed(app, timeout).await?;
    let mut updater = Updater::start(app, timeout).await?;
    updater.revisions.read_traps(&app.client).await;
    let revision = match number {
        Some(number) => updater.revisions.find(number).ok_or(Error::NoRevision { name: app.name.clone(), number })?,
        None => default_target(app, &updater.revisions)?,
    };

    let request = updater.rollback_request(revision).await?;
    if updater.review_rollback(revision, &request).await? && !confirm.await {
        return Err(Error::RollbackDeclined);
    }
    updater.revisions.record_rollback(&app.client, revision).await;
    updater.replace_template(request, ready(())).await
}

/// Replaces the app's Pods with those of the changed template, and waits until they are ready.
///
/// # Errors
/// Fails with the error of the new Pods, after it has run `before_undo` and restored the template that serves. A failed release
/// command changes nothing.
pub(crate) async fn roll(
    app: &AppClient,
    timeout: Duration,
    runs_release_command: bool,
    change: impl FnOnce(&mut PodTemplateSpec),
    before_undo: impl Future<Output = ()>,
) -> Result<App, Error> {
    written_files::check_deployed(app, timeout).await?;
    let mut updater = Updater::start(app, timeout).await?;
    updater.finish_rollout().await?;

    let request = request(app, &updater.revisions, &updater.revisions.spec().template, |template| {
        change(template);
        revisions::restart(template);
    })
    .await;
    if let Some(template) = request.template.as_ref().filter(|_| runs_release_command) {
        release::run(app, template, updater.goal).await?;
    }
    updater.replace_template(request, before_undo).await
}

/// Gives the app the template and the strategy of `desired`, and waits until its Pods are ready. A failure stays.
pub(crate) async fn replace_without_undo(app: &AppClient, desired: Deployment, timeout: Duration) -> Result<(), Error> {
    let Updater { mut monitor, revisions, goal, .. } = Updater::start(app, timeout).await?;
    let spec = desired.spec.unwrap_or_default();
    let request = request(app, &revisions, &revisions.spec().template, |template| *template = spec.template).await;

    let request = Request { strategy: spec.strategy, ..request };
    Change::apply(&mut monitor, revisions, request, Schema::default(), goal).await?.wait(&mut monitor).await
}

/// Rolls back to the last revision that served and that `accept` accepts. If it accepts the current one, this only
/// waits until no other has Pods, and returns `None`.
///
/// # Errors
/// Fails with [`Error::NoEarlierRevision`] if there is none, and otherwise like [`restart`].
pub async fn roll_back_where(
    app: &AppClient,
    timeout: Duration,
    accept: impl Fn(&PodTemplateSpec) -> bool,
) -> Result<Option<App>, Error> {
    let updater = Updater::start(app, timeout).await?;
    if accept(&updater.revisions.spec().template) {
        let Updater { mut monitor, revisions, goal, .. } = updater;
        Change::adopt(&monitor, revisions.deployment, None, Schema::default(), goal).wait(&mut monitor).await?;
        return Ok(None);
    }

    // The caller restores the database, so the schemas are not compared.
    let revision = previous(&updater.revisions, |revision| accept(&revision.template))?;
    let request = updater.rollback_request(revision).await?;
    updater.apply(request, Schema::default(), ready(())).await.map(Some)
}

/// Runs the release command and the pending migrations of an app whose database has been replaced.
///
/// # Errors
/// Fails if one of them does.
pub async fn migrate(app: &AppClient, timeout: Duration) -> Result<(), Error> {
    let mut updater = Updater::watch(app, get_deployment(app).await?, timeout).await?;
    updater.finish_rollout().await?;

    let schema = prepare_data(app, &updater.revisions.deployment, None, updater.goal).await?;
    if !schema.has_pending() {
        return Ok(());
    }

    app.report(Progress::Migrating(app.name.clone()));
    let request = request(app, &updater.revisions, &updater.revisions.spec().template, revisions::restart).await;
    updater.apply(request, schema, ready(())).await.map(drop)
}

/// Gets the Deployment of an app.
///
/// # Errors
/// Fails if the app does not exist, or is another kind of workload.
pub async fn get_deployment(app: &AppClient) -> Result<Deployment, Error> {
    match app.api().get_opt(&app.name).await? {
        Some(deployment) => Ok(deployment),
        None => match App::get(&app.client, &app.namespace, &app.name).await? {
            App { kind: "Job", name, .. } => Err(Error::IsJob(name)),
            App { kind, name, .. } => Err(Error::NotDeployment { name, kind }),
        },
    }
}

impl<'a> Updater<'a> {
    async fn start(app: &'a AppClient, timeout: Duration) -> Result<Self, Error> {
        let deployment = get_deployment(app).await?;
        if let Some(owner) = deployment.owner_references().iter().find(|owner| owner.controller == Some(true)) {
            let owner = format!("{} {}", owner.kind, owner.name);
            return Err(Error::Controlled { name: app.name.clone(), owner });
        }
        Self::watch(app, deployment, timeout).await
    }

    async fn watch(app: &'a AppClient, deployment: Deployment, timeout: Duration) -> Result<Self, Error> {
        let selector = revisions::selector(&deployment)?.to_string();
        let monitor = Monitor::start(app.clone(), &selector, None).await?;

        // The Service of another tool can select any Pods.
        let has_service = is_managed(&deployment) && monitor.observation().backends.is_some();
        let goal = Goal { timeout, has_service, ..Goal::default() };
        Ok(Self { app, revisions: Revisions::read(&app.client, deployment).await?, monitor, goal })
    }

    /// Waits for an unfinished rollout, and undoes it if it fails, so that a change never builds on a bad version. The
    /// rollouts of other tools are theirs to finish.
    async fn finish_rollout(&mut self) -> Result<(), Error> {
        let deployment = self.revisions.deployment.clone();
        let is_pending = self.revisions.outgoing().is_some() && self.revisions.spec().paused != Some(true);
        let Some(fallback) = self.revisions.fallback().filter(|_| is_pending && is_managed(&deployment)) else {
            return Ok(());
        };

        self.app.report(Progress::WaitingForRollout(deployment.name_any()));
        let mut change = Change::adopt(&self.monitor, deployment, Some(fallback), Schema::default(), self.goal);
        match change.wait(&mut self.monitor).await {
            Err(error @ (Error::RolloutFailed { .. } | Error::RolloutTimeout { .. })) => {
                self.app.report(Warning::EarlierRolloutFailed(error.to_string()));
                if !change.undo(&mut self.monitor).await {
                    return Err(error);
                }
            }
            result => result?,
        }
        self.revisions = Revisions::read(&self.app.client, change.applied).await?;
        Ok(())
    }

    async fn rollback_request(&self, revision: &Revision) -> Result<Request, Error> {
        // A version in the node's network has no Service, and a rollback does not restore routes.
        let uses_host_network = |template: &PodTemplateSpec| template.spec.as_ref().and_then(|spec| spec.host_network);
        if is_managed(&self.revisions.deployment)
            && uses_host_network(&self.revisions.spec().template) == Some(true)
            && uses_host_network(&revision.template) != Some(true)
            && has_ports(&revision.template)
            && !self.goal.has_service
        {
            return Err(Error::NoService { name: self.app.name.clone(), number: revision.number });
        }

        let mut restored = prepare_rollback(self.app, &self.revisions, revision);
        secret::remove_overrides(self.app, &mut restored).await?;
        Ok(request(self.app, &self.revisions, &revision.template, |template| *template = restored).await)
    }

    /// Reports the risks of a rollback to the app's data, and returns whether it has any.
    async fn review_rollback(&self, revision: &Revision, request: &Request) -> Result<bool, Error> {
        let current = self.revisions.spec().template;
        let before = Snapshot(vec![json!(self.revisions.deployment)]);
        let after = Snapshot(vec![json!(self.desired(request))]);

        let mut risks = BTreeSet::from_iter(guards::review(self.app, &before, &after).await?);
        risks.extend(guards::data::missing_migrations(self.app, &current, &revision.template).await?);
        // A revision that still serves has shown that it works with those changes.
        if has_later_release(&self.revisions, revision) && !self.revisions.has_pods(&revision.template) {
            risks.insert("keeps the changes of later release commands, so the revision's queries may fail".to_owned());
        }

        // `prepare_rollback` has reported the removals.
        let removals = removals::between_templates(&current, &revision.template, &self.app.name);
        for risk in risks.iter().filter(|risk| !removals.contains(risk)) {
            self.app.report(Warning::RollbackRemoves(risk.clone()));
        }
        Ok(!risks.is_empty())
    }

    /// Returns the Deployment with the template of `request`.
    fn desired(&self, request: &Request) -> Deployment {
        let mut desired = self.revisions.deployment.clone();
        desired.spec.get_or_insert_default().template = request.template.clone().unwrap_or_default();
        desired
    }

    /// Like [`Self::apply`], and compares the new template with the database.
    async fn replace_template(self, request: Request, before_undo: impl Future<Output = ()>) -> Result<App, Error> {
        let current = revisions::template(&self.revisions.deployment);
        let schema = Schema::compare(self.app, &self.desired(&request), current).await?;
        self.apply(request, schema, before_undo).await
    }

    /// Changes the Deployment, and waits for the rollout. A failure is undone.
    async fn apply(
        self,
        request: Request,
        schema: Schema,
        before_undo: impl Future<Output = ()>,
    ) -> Result<App, Error> {
        let Self { app, revisions, mut monitor, goal } = self;
        let mut change = Change::apply(&mut monitor, revisions, request, schema, goal).await?;
        if let Err(error) = change.wait(&mut monitor).instrument(app.span()).await {
            if !matches!(error, Error::Superseded(_)) {
                before_undo.await;
            }
            change.undo(&mut monitor).await;
            return Err(error);
        }
        Ok(App::from(monitor.observation().deployment.as_deref().cloned().unwrap_or(change.applied)))
    }
}

/// Requests a changed copy of a revision's template. It has the same commit.
async fn request(
    app: &AppClient,
    revisions: &Revisions,
    base: &PodTemplateSpec,
    change: impl FnOnce(&mut PodTemplateSpec),
) -> Request {
    let commit = revisions.provenance(base).and_then(|provenance| provenance.commit);
    let provenance = Provenance::new(&app.client, commit).await;
    let mut template = base.clone();
    change(&mut template);
    Request { template: Some(template), provenance: Some(provenance), ..Request::default() }
}

/// Selects the last revision that is not faulty, and names a newer one that it skips.
fn default_target<'a>(app: &AppClient, revisions: &'a Revisions) -> Result<&'a Revision, Error> {
    let latest = previous(revisions, |_| true)?;
    let target = previous(revisions, |revision| !revision.is_faulty())
        .map_err(|_| Error::FaultyRevisions(revisions.deployment.name_any()))?;

    if latest.is_faulty() {
        app.report(Progress::RevisionSkipped(latest.number));
    }
    Ok(target)
}

/// Selects the revision that an unfinished rollout is replacing, or else the last one that served and differs by more
/// than a restart or a change of secrets.
fn previous(revisions: &Revisions, accept: impl Fn(&Revision) -> bool) -> Result<&Revision, Error> {
    let current = revisions.spec().template;
    let differs = |revision: &&Revision| !revisions.is_restart(&revision.template, &current);

    let mut candidates = revisions.outgoing().into_iter().chain(revisions.earlier().filter(differs));
    let revision = candidates.find(|revision| accept(revision));
    revision.ok_or_else(|| Error::NoEarlierRevision(revisions.deployment.name_any()))
}

/// Whether another version has run a release command since `target` served.
fn has_later_release(revisions: &Revisions, target: &Revision) -> bool {
    let later = revisions.all.iter().filter(|revision| revision.number > target.number);
    let mut others = later.filter(|revision| !revisions.is_restart(&target.template, &revision.template));
    others.any(|revision| annotations(&revision.template).contains_key(release::ANNOTATION))
}

fn has_ports(template: &PodTemplateSpec) -> bool {
    template.spec.iter().flat_map(|spec| &spec.containers).any(|container| container.ports.is_some())
}

/// Returns the template of `revision` with the current secrets and files, and reports what it lacks.
fn prepare_rollback(app: &AppClient, revisions: &Revisions, revision: &Revision) -> PodTemplateSpec {
    let name = revisions.deployment.name_any();
    let current = revisions.spec().template;
    let mut template = revision.template.clone();
    secret::carry_over(&current, &mut template, &name);
    written_files::carry_over(&current, &mut template);

    app.report(Progress::RollingBack { name: name.clone(), number: revision.number });
    let removals = removals::between_templates(&without_restart(&current), &template, &name);
    for removal in &removals {
        app.report(Warning::RollbackRemoves(removal.clone()));
    }
    if let Some(current) = revisions.current().filter(|_| !removals.is_empty()) {
        app.report(Progress::RollbackReversible(current.number));
    }
    template
}

/// Rejects a scale that an autoscaler would undo at once, and warns of one that it may change later.
pub async fn check_autoscalers(app: &AppClient, kind: &str, replicas: i32) -> Result<(), Error> {
    let name = &app.name;
    let autoscalers: Vec<HorizontalPodAutoscaler> =
        app.api().list(&ListParams::default()).await.map(|list| list.items).unwrap_or_default();
    for HorizontalPodAutoscaler { spec, .. } in autoscalers {
        if spec.scale_target_ref.kind != kind || spec.scale_target_ref.name != *name {
            continue;
        }

        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        if replicas == 0 {
            app.report(Warning::AutoscalingSuspended(name.clone()));
        } else if (min..=max).contains(&replicas) {
            app.report(Warning::Autoscaled { name: name.clone(), min, max });
        } else {
            return Err(Error::Autoscaled { name: name.to_owned(), min, max });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(versions: &[(&str, i32)], is_finished: bool) -> Option<u64> {
        previous(&revisions::tests::revisions(versions, is_finished), |_| true).ok().map(|revision| revision.number)
    }

    #[test]
    fn rollback_skips_restarts_and_failed_revisions() {
        assert_eq!(target(&[("a", 0), ("b", 0), ("c!", 0), ("b'", 3)], true), Some(1));
        assert_eq!(target(&[("a", 0), ("b!", 0), ("a'", 3)], true), None);
    }

    #[test]
    fn rollback_cancels_an_unfinished_rollout() {
        assert_eq!(target(&[("a", 0), ("b", 3), ("c", 0), ("d", 0)], false), Some(2));
        assert_eq!(target(&[("a", 0), ("b", 3), ("b'", 0)], false), Some(2));
    }
}
