//! `coracle scale`, `coracle restart` and `coracle rollback`. A change that fails is undone.

use std::{future::ready, time::Duration};

use clap::Args;
use k8s_openapi::api::{apps::v1::Deployment, autoscaling::v2::HorizontalPodAutoscaler, core::v1::PodTemplateSpec};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{
    AppError, Target,
    app::{self, App},
    data::annotations,
    urls::Routes,
};
use crate::{
    CliError,
    migrations::Schema,
    output::{print_hint, print_line, printable},
    rollout::{
        self, Change, Goal, Monitor, Provenance, Request,
        revisions::{self, Revision, Revisions, without_restart},
    },
    run::{RunError, is_managed, template_removals},
    secret, shutdown,
    task::release,
};

/// Arguments of a command that changes a Deployment.
#[derive(Debug, Args)]
pub struct Update {
    /// How long to wait for the app to become ready
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `coracle scale`.
#[derive(Debug, Args)]
pub struct Scale {
    #[command(flatten)]
    update: Update,
    /// Number of Pods. It is required, and may be the only argument
    replicas: Option<u16>,
}

/// Arguments of `coracle rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    /// Revision from `coracle history`. Defaults to the last one that has not failed and differs by more than a restart
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,
    #[command(flatten)]
    update: Update,
}

/// A Deployment that is about to change.
struct Updater<'a> {
    client: &'a Client,
    revisions: Revisions,
    monitor: Monitor,
    goal: Goal,
}

impl Update {
    pub(super) async fn restart(self) -> Result<(), CliError> {
        let (namespace, name) = self.target.resolve()?;
        roll(&self.target.scope.cluster.client()?, &namespace, &name, self.timeout, false, |_| {}, ready(())).await
    }
}

impl Scale {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let Update { timeout, mut target } = self.update;
        let replicas = self.replicas.or_else(|| target.name.take()?.parse().ok());
        let usage = || CliError::Usage("the number of Pods is missing, as in `coracle scale APP 3`".to_owned());
        let replicas = i32::from(replicas.ok_or_else(usage)?);
        let (namespace, name) = target.resolve()?;
        let client = target.scope.cluster.client()?;

        let scale = async {
            let mut updater = Updater::start(&client, &namespace, &name, timeout).await?;
            check_autoscalers(&client, &namespace, &name, replicas).await?;
            updater.finish_rollout().await?;

            let request = Request { replicas: Some(replicas), ..Request::default() };
            updater.apply(request, Schema::default(), ready(())).await
        };
        until_interrupted(&client, &namespace, &name, scale).await
    }
}

impl Rollback {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let Update { timeout, target } = self.update;
        let (namespace, name) = target.resolve()?;
        let client = target.scope.cluster.client()?;

        let roll_back = async {
            let mut updater = Updater::start(&client, &namespace, &name, timeout).await?;
            updater.revisions.read_traps(&client).await;
            let revision = match self.to {
                Some(number) => {
                    updater.revisions.find(number).ok_or(AppError::NoRevision { name: name.clone(), number })?
                }
                None => default_target(&updater.revisions)?,
            };

            let request = updater.rollback_request(revision).await?;
            updater.revisions.record_rollback(&client, revision).await;
            updater.replace_template(request, ready(())).await
        };
        until_interrupted(&client, &namespace, &name, roll_back).await
    }
}

/// Replaces the app's Pods with those of the changed template, and waits until they are ready.
///
/// # Errors
/// Fails with the error of the new Pods, after it has run `before_undo` and restored the template that serves. A failed release
/// command changes nothing.
pub(crate) async fn roll(
    client: &Client,
    namespace: &str,
    name: &str,
    timeout: u32,
    runs_release_command: bool,
    change: impl FnOnce(&mut PodTemplateSpec),
    before_undo: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let roll = async {
        let mut updater = Updater::start(client, namespace, name, timeout).await?;
        updater.finish_rollout().await?;

        let request = updater
            .request(&updater.revisions.spec().template, |template| {
                change(template);
                revisions::restart(template);
            })
            .await;
        if let Some(template) = request.template.as_ref().filter(|_| runs_release_command) {
            release::run(client, namespace, name, template, updater.goal).await?;
        }
        updater.replace_template(request, before_undo).await
    };
    until_interrupted(client, namespace, name, roll).await
}

/// Rolls back to the last revision that served and that `accept` accepts. If it accepts the current one, this only
/// waits until no other has Pods.
///
/// # Errors
/// Fails with [`AppError::NoEarlierRevision`] if there is none, and otherwise like [`roll`].
pub(crate) async fn roll_back_where(
    client: &Client,
    namespace: &str,
    name: &str,
    timeout: u32,
    accept: impl Fn(&PodTemplateSpec) -> bool,
) -> Result<(), CliError> {
    let roll_back = async {
        let updater = Updater::start(client, namespace, name, timeout).await?;
        if accept(&updater.revisions.spec().template) {
            let Updater { mut monitor, revisions, goal, .. } = updater;
            return Change::adopt(&monitor, revisions.deployment, None, Schema::default(), goal)
                .wait(&mut monitor)
                .await;
        }

        // The caller restores the database, so the schemas are not compared.
        let revision = previous(&updater.revisions, |revision| accept(&revision.template))?;
        let request = updater.rollback_request(revision).await?;
        updater.apply(request, Schema::default(), ready(())).await
    };
    until_interrupted(client, namespace, name, roll_back).await
}

/// Runs the release command and the pending migrations of an app whose database has been replaced.
pub(crate) async fn migrate(client: &Client, deployment: &Deployment, timeout: u32) -> Result<(), CliError> {
    let namespace = &deployment.namespace().unwrap_or_default();
    let name = &deployment.name_any();
    let migrate = async {
        let mut updater = Updater::watch(client, get_deployment(client, namespace, name).await?, timeout).await?;
        updater.finish_rollout().await?;

        let template = updater.revisions.spec().template;
        let schema = Schema::compare(client, &updater.revisions.deployment, None).await?;
        release::run(client, namespace, name, &template, updater.goal).await?;
        if !schema.has_pending() {
            return Ok(());
        }

        print_hint(&format!("Restarting {name} to apply its migrations"));
        let request = updater.request(&template, revisions::restart).await;
        updater.roll_out(request, schema, ready(())).await.map(drop)
    };
    until_interrupted(client, namespace, name, migrate).await
}

/// Gets the Deployment of an app.
pub(crate) async fn get_deployment(client: &Client, namespace: &str, name: &str) -> Result<Deployment, CliError> {
    match Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
        Some(deployment) => Ok(deployment),
        None => match App::get(client, namespace, name).await? {
            App { kind: "Job", name, .. } => Err(AppError::IsJob(name).into()),
            App { kind, name, .. } => Err(AppError::NotDeployment { name, kind }.into()),
        },
    }
}

impl<'a> Updater<'a> {
    async fn start(client: &'a Client, namespace: &str, name: &str, timeout: u32) -> Result<Self, CliError> {
        let deployment = get_deployment(client, namespace, name).await?;
        if let Some(owner) = deployment.owner_references().iter().find(|owner| owner.controller == Some(true)) {
            let owner = format!("{} {}", owner.kind, owner.name);
            return Err(AppError::Controlled { name: name.to_owned(), owner }.into());
        }
        Self::watch(client, deployment, timeout).await
    }

    async fn watch(client: &'a Client, deployment: Deployment, timeout: u32) -> Result<Self, CliError> {
        let namespace = deployment.namespace().unwrap_or_default();
        let selector = revisions::selector(&deployment)?.to_string();
        let monitor = Monitor::start(client, &namespace, &deployment.name_any(), &selector, None).await?;

        // The Service of another tool can select any Pods.
        let has_service = is_managed(&deployment) && monitor.observation().backends.is_some();
        let goal = Goal { timeout: Duration::from_secs(timeout.into()), has_service, ..Goal::default() };
        Ok(Self { client, revisions: Revisions::read(client, deployment).await?, monitor, goal })
    }

    /// Waits for an unfinished rollout, and undoes it if it fails, so that a change never builds on a bad version. The
    /// rollouts of other tools are theirs to finish.
    async fn finish_rollout(&mut self) -> Result<(), CliError> {
        let deployment = self.revisions.deployment.clone();
        let is_pending = self.revisions.outgoing().is_some() && self.revisions.spec().paused != Some(true);
        let Some(fallback) = self.revisions.fallback().filter(|_| is_pending && is_managed(&deployment)) else {
            return Ok(());
        };

        print_hint(&format!("Waiting for an earlier rollout of {}", deployment.name_any()));
        let mut change = Change::adopt(&self.monitor, deployment, Some(fallback), Schema::default(), self.goal);
        match change.wait(&mut self.monitor).await {
            Err(error @ CliError::Run(RunError::RolloutFailed { .. } | RunError::RolloutTimeout { .. })) => {
                print_hint(&printable(&format!("warning: the earlier rollout has failed: {error}")));
                if !change.undo(&mut self.monitor).await {
                    return Err(error);
                }
            }
            result => result?,
        }
        self.revisions = Revisions::read(self.client, change.applied).await?;
        Ok(())
    }

    /// Requests a changed copy of a revision's template. It has the same commit.
    async fn request(&self, base: &PodTemplateSpec, change: impl FnOnce(&mut PodTemplateSpec)) -> Request {
        let commit = self.revisions.provenance(base).and_then(|provenance| provenance.commit);
        let provenance = Provenance::new(self.client, commit).await;
        let mut template = base.clone();
        change(&mut template);
        Request { template: Some(template), provenance: Some(provenance), ..Request::default() }
    }

    async fn rollback_request(&self, revision: &Revision) -> Result<Request, CliError> {
        // A version in the node's network has no Service, and a rollback does not restore routes.
        let uses_host_network = |template: &PodTemplateSpec| template.spec.as_ref().and_then(|spec| spec.host_network);
        if is_managed(&self.revisions.deployment)
            && uses_host_network(&self.revisions.spec().template) == Some(true)
            && uses_host_network(&revision.template) != Some(true)
            && has_ports(&revision.template)
            && !self.goal.has_service
        {
            return Err(AppError::NoService { name: self.monitor.name.clone(), number: revision.number }.into());
        }

        let mut restored = prepare_rollback(&self.revisions, revision);
        secret::remove_overrides(self.client, &self.monitor.namespace, &self.monitor.name, &mut restored).await?;
        Ok(self.request(&revision.template, |template| *template = restored).await)
    }

    /// Like [`Self::apply`], and compares the new template with the database.
    async fn replace_template(self, request: Request, before_undo: impl Future<Output = ()>) -> Result<(), CliError> {
        let current = &self.revisions.deployment;
        let mut desired = current.clone();
        desired.spec.get_or_insert_default().template = request.template.clone().unwrap_or_default();

        let schema = Schema::compare(self.client, &desired, revisions::template(current)).await?;
        self.apply(request, schema, before_undo).await
    }

    /// Like [`Self::roll_out`], and prints the result.
    async fn apply(
        self,
        request: Request,
        schema: Schema,
        before_undo: impl Future<Output = ()>,
    ) -> Result<(), CliError> {
        let client = self.client;
        let app = self.roll_out(request, schema, before_undo).await?;

        print_line(&format!("{}: {}", app.name, app.status));
        // The change has been made, and an error would make the caller undo its part of it.
        match Routes::read(client, Some(&app.namespace)).await {
            Ok(routes) => routes.urls(&app).iter().for_each(|url| print_line(url)),
            Err(error) => print_hint(&printable(&format!("warning: failed to read the app's URLs: {error}"))),
        }
        Ok(())
    }

    /// Changes the Deployment, and waits for the rollout. A failure is undone.
    async fn roll_out(
        self,
        request: Request,
        schema: Schema,
        before_undo: impl Future<Output = ()>,
    ) -> Result<App, CliError> {
        let Self { revisions, mut monitor, goal, .. } = self;
        let mut change = Change::apply(&monitor, revisions, request, schema, goal).await?;
        if let Err(error) = change.wait(&mut monitor).await {
            if !matches!(error, CliError::Run(RunError::Superseded(_))) {
                before_undo.await;
            }
            change.undo(&mut monitor).await;
            return Err(error);
        }
        Ok(App::from(monitor.observation().deployment.as_deref().cloned().unwrap_or(change.applied)))
    }
}

/// Selects the last revision that is not faulty, and names a newer one that it skips.
fn default_target(revisions: &Revisions) -> Result<&Revision, AppError> {
    let latest = previous(revisions, |_| true)?;
    let target = previous(revisions, |revision| !revision.is_faulty())
        .map_err(|_| AppError::FaultyRevisions(revisions.deployment.name_any()))?;

    if latest.is_faulty() {
        print_hint(&format!("Skipping revision {}, which has trapped or was rolled back", latest.number));
    }
    Ok(target)
}

/// Selects the revision that an unfinished rollout is replacing, or else the last one that served and differs by more
/// than a restart or a change of secrets.
fn previous(revisions: &Revisions, accept: impl Fn(&Revision) -> bool) -> Result<&Revision, AppError> {
    let current = revisions.spec().template;
    let differs = |revision: &&Revision| !revisions.is_restart(&revision.template, &current);

    let mut candidates = revisions.outgoing().into_iter().chain(revisions.earlier().filter(differs));
    let revision = candidates.find(|revision| accept(revision));
    revision.ok_or_else(|| AppError::NoEarlierRevision(revisions.deployment.name_any()))
}

fn has_ports(template: &PodTemplateSpec) -> bool {
    template.spec.iter().flat_map(|spec| &spec.containers).any(|container| container.ports.is_some())
}

/// Returns the template of `revision` with the current secrets, and prints what it lacks.
fn prepare_rollback(revisions: &Revisions, revision: &Revision) -> PodTemplateSpec {
    let name = revisions.deployment.name_any();
    let current = revisions.spec().template;
    let mut template = revision.template.clone();
    secret::carry_over(&current, &mut template, &name);

    print_hint(&format!("Rolling {name} back to revision {}", revision.number));
    let removals = template_removals(&without_restart(&current), &template, &name);
    for removal in &removals {
        print_hint(&printable(&format!("warning: this rollback {removal}")));
    }
    if let Some(current) = revisions.current().filter(|_| !removals.is_empty()) {
        print_hint(&format!("The options are those of `coracle run`. To undo this, use --to {}", current.number));
    }
    if annotations(&current).contains_key(release::ANNOTATION) {
        print_hint("warning: the migrations of later release commands stay, so the queries of this revision may fail");
    }
    template
}

/// Rejects a scale that an autoscaler would undo at once, and warns of one that it may change later.
async fn check_autoscalers(client: &Client, namespace: &str, name: &str, replicas: i32) -> Result<(), AppError> {
    let autoscalers: Vec<HorizontalPodAutoscaler> =
        app::list(client, Some(namespace), &ListParams::default()).await.unwrap_or_default();
    for HorizontalPodAutoscaler { spec, .. } in autoscalers {
        if spec.scale_target_ref.kind != "Deployment" || spec.scale_target_ref.name != name {
            continue;
        }

        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        if replicas == 0 {
            print_hint(&format!("warning: the autoscaling of {name} is suspended until it has a replica again"));
        } else if (min..=max).contains(&replicas) {
            print_hint(&format!(
                "warning: {name} is autoscaled, so its load will select {min} to {max} replicas again"
            ));
        } else {
            return Err(AppError::Autoscaled { name: name.to_owned(), min, max });
        }
    }
    Ok(())
}

/// Runs `update`. On Ctrl-C, it prints the state of the app.
async fn until_interrupted(
    client: &Client,
    namespace: &str,
    name: &str,
    update: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let interrupted = shutdown::listen()?;
    tokio::select! {
        result = update => result,
        () = interrupted => {
            rollout::print_interruption(client, namespace, name).await;
            Err(CliError::Exit(shutdown::INTERRUPTED))
        }
    }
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
