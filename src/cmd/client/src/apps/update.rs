//! `coracle scale`, `coracle restart` and `coracle rollback`. A change that fails is undone.

use std::{collections::BTreeSet, future::ready};

use clap::Args;
use component_base::{Clock, SystemClock};
use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentSpec},
    autoscaling::v2::HorizontalPodAutoscaler,
    core::v1::{Pod, PodTemplateSpec},
};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{
    AppError, Target,
    app::{self, App},
    urls::Routes,
};
use crate::{
    CliError, brokers,
    output::{print_hint, print_line, printable},
    run::{
        RunError,
        completion::{self, Completion},
        is_managed,
        revisions::{self, RESTARTED_AT, Revision, Revisions, without_restart},
        template_removals,
    },
    secret, shutdown,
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
    /// Revision from `coracle history`. Defaults to the last one that served and differs by more than a restart
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,
    #[command(flatten)]
    update: Update,
}

/// A Deployment that is about to change.
struct Updater<'a> {
    client: &'a Client,
    revisions: Revisions,
    completion: Completion,
    timeout: u32,
}

impl Update {
    pub(super) async fn restart(self) -> Result<(), CliError> {
        let (namespace, name) = self.target.resolve()?;
        roll(&self.target.scope.cluster.client()?, &namespace, &name, self.timeout, |_| {}, ready(())).await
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

            // A failure undoes only the scale, and only an increase.
            let spec = updater.revisions.spec();
            let fallback = (spec.replicas < Some(replicas)).then_some(spec);
            updater.apply(fallback, |spec| spec.replicas = Some(replicas), ready(())).await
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
            let updater = Updater::start(&client, &namespace, &name, timeout).await?;
            let revision = match self.to {
                Some(number) => {
                    updater.revisions.find(number).ok_or(AppError::NoRevision { name: name.clone(), number })
                }
                None => previous(&updater.revisions, |_| true),
            };
            let mut template = prepare_rollback(&updater.revisions, revision?);
            secret::remove_overrides(&client, &namespace, &name, &mut template).await?;
            updater.replace_template(template, ready(())).await
        };
        until_interrupted(&client, &namespace, &name, roll_back).await
    }
}

/// Replaces the app's Pods with those of the changed template, and waits until they are ready.
///
/// # Errors
/// Fails with the error of the new Pods, after it has run `before_undo` and restored the template that serves.
pub(crate) async fn roll(
    client: &Client,
    namespace: &str,
    name: &str,
    timeout: u32,
    change: impl FnOnce(&mut PodTemplateSpec),
    before_undo: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let roll = async {
        let mut updater = Updater::start(client, namespace, name, timeout).await?;
        updater.finish_rollout().await?;

        let mut template = updater.revisions.spec().template;
        change(&mut template);
        let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.insert(RESTARTED_AT.to_owned(), SystemClock.now().to_string());
        updater.replace_template(template, before_undo).await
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
        let mut updater = Updater::start(client, namespace, name, timeout).await?;
        if accept(&updater.revisions.spec().template) {
            return updater.completion.wait(&updater.revisions.deployment, true, timeout).await.map(drop);
        }

        let mut template = prepare_rollback(&updater.revisions, previous(&updater.revisions, accept)?);
        secret::remove_overrides(client, namespace, name, &mut template).await?;
        updater.replace_template(template, ready(())).await
    };
    until_interrupted(client, namespace, name, roll_back).await
}

/// Gets the Deployment of an app.
pub(super) async fn get_deployment(client: &Client, namespace: &str, name: &str) -> Result<Deployment, CliError> {
    match Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
        Some(deployment) => Ok(deployment),
        None => Err(AppError::IsJob(App::get_job(client, namespace, name).await?.name).into()),
    }
}

impl<'a> Updater<'a> {
    async fn start(client: &'a Client, namespace: &str, name: &str, timeout: u32) -> Result<Self, CliError> {
        let deployment = get_deployment(client, namespace, name).await?;
        if let Some(owner) = deployment.owner_references().iter().find(|owner| owner.controller == Some(true)) {
            let owner = format!("{} {}", owner.kind, owner.name);
            return Err(AppError::Controlled { name: name.to_owned(), owner }.into());
        }

        let completion = Completion::start(client, &deployment).await?;
        Ok(Self { client, revisions: Revisions::read(client, deployment).await?, completion, timeout })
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
        let finished = match self.completion.wait(&deployment, true, self.timeout).await {
            Ok(finished) => finished,
            Err(error @ CliError::Run(RunError::RolloutFailed { .. } | RunError::RolloutTimeout { .. })) => {
                print_hint(&printable(&format!("warning: the earlier rollout has failed: {error}")));
                completion::record_failure(self.client, &deployment, Some(&fallback)).await;
                completion::undo(self.client, &deployment, &fallback).await.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        self.revisions = Revisions::read(self.client, finished).await?;
        Ok(())
    }

    async fn replace_template(
        self,
        template: PodTemplateSpec,
        before_undo: impl Future<Output = ()>,
    ) -> Result<(), CliError> {
        if self.revisions.spec().paused == Some(true) {
            return Err(AppError::Paused(self.revisions.deployment.name_any()).into());
        }

        self.revisions.record_outcome(self.client).await;
        let fallback = self.revisions.fallback();
        self.apply(fallback, |spec| spec.template = template.clone(), before_undo).await
    }

    /// Changes the spec, waits for the rollout, and prints the result. A failure restores `fallback`.
    async fn apply(
        mut self,
        fallback: Option<DeploymentSpec>,
        change: impl Fn(&mut DeploymentSpec),
        before_undo: impl Future<Output = ()>,
    ) -> Result<(), CliError> {
        let before = &self.revisions.deployment;
        let applied = revisions::amend(self.client, before, change).await?;
        let applied = applied.ok_or_else(|| RunError::Superseded(before.name_any()))?;
        let is_unchanged = revisions::template(before) == revisions::template(&applied);

        match self.completion.wait(&applied, is_unchanged, self.timeout).await {
            Ok(deployment) => {
                // The change has been made, and an error would make the caller undo its part of it.
                if let Err(error) = print_result(self.client, App::from(deployment)).await {
                    print_hint(&printable(&format!("warning: failed to read the app's URLs: {error}")));
                }
                Ok(())
            }
            Err(error @ CliError::Run(RunError::Superseded(_))) => Err(error),
            Err(error) => {
                before_undo.await;
                if !is_unchanged {
                    completion::record_failure(self.client, &applied, fallback.as_ref()).await;
                }
                if let Some(fallback) = &fallback {
                    completion::undo(self.client, &applied, fallback).await;
                }
                Err(error)
            }
        }
    }
}

/// Selects the revision that an unfinished rollout is replacing, or else the last one that served and differs by more
/// than a restart or a change of secrets.
fn previous(revisions: &Revisions, accept: impl Fn(&PodTemplateSpec) -> bool) -> Result<&Revision, AppError> {
    let current = comparable(&revisions.spec().template);
    let differs = |revision: &&Revision| {
        let mut template = revision.template.clone();
        secret::carry_over(&current, &mut template, &revisions.deployment.name_any());
        comparable(&template) != current
    };

    let mut candidates = revisions.outgoing().into_iter().chain(revisions.earlier().filter(differs));
    let revision = candidates.find(|revision| accept(&revision.template));
    revision.ok_or_else(|| AppError::NoEarlierRevision(revisions.deployment.name_any()))
}

/// Returns `template` without its restart, and without the default that the server adds to the volume of secrets.
fn comparable(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = without_restart(template);
    let volumes = template.spec.iter_mut().flat_map(|spec| spec.volumes.iter_mut().flatten());
    for projected in volumes.filter_map(|volume| volume.projected.as_mut()) {
        projected.default_mode.take_if(|mode| *mode == 0o644);
    }
    template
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
        if (min..=max).contains(&replicas) {
            print_hint(&format!(
                "warning: {name} is autoscaled, so its load will select {min} to {max} replicas again"
            ));
        } else if replicas == 0 {
            print_hint(&format!("warning: the autoscaling of {name} is suspended until it has a replica again"));
        } else {
            return Err(AppError::Autoscaled { name: name.to_owned(), min, max });
        }
    }
    Ok(())
}

async fn print_result(client: &Client, app: App) -> Result<(), CliError> {
    let namespace = Some(app.namespace.as_str());
    print_line(&format!("{}: {}", app.name, app.status));
    Routes::read(client, namespace).await?.urls(&app).iter().for_each(|url| print_line(url));

    // Some users may not list Pods.
    let selected = ListParams::default().labels_from(&app.selector()?);
    let pods: Vec<Pod> = app::list(client, namespace, &selected).await.unwrap_or_default();
    let current = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    for (reason, message) in current.filter_map(brokers::warning).collect::<BTreeSet<_>>() {
        print_hint(&printable(&format!("warning: {reason}: {message}")));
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
            completion::print_interruption(client, namespace, name).await;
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
