//! Prepares a build for its rollout: checks it, confirms its removals and pushes its image. The app does not change.

use std::io::{self, IsTerminal};

use k8s_openapi::api::{apps::v1::Deployment, core::v1::PodTemplateSpec};
use pod_annotations::{KEY_VALUE, SQLITE};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::Session;
use crate::{
    CliError,
    output::{print_hint, printable},
    prompt,
    rollout::revisions::{self, RESTARTED_AT},
    run::{
        Build, Image, RunError, Target,
        data_defaults::DataDefaults,
        foreign_fields, hosts, linux_pod,
        manifests::{Existing, Workload},
        objects::Deployed,
        removals,
    },
    secret,
};

/// A build that is ready to roll out.
pub struct Version {
    pub build: Build,
    pub image: String,
    pub workload: Workload,
    /// `None` for a Job. An update has the API server's defaults, so that its template compares equal to a stored one.
    pub deployment: Option<Deployment>,
    /// The template that the Deployment has had so far.
    pub previous: Option<PodTemplateSpec>,
}

impl Session<'_> {
    pub(super) async fn prepare(&mut self, build: Build) -> Result<Version, CliError> {
        let Target { namespace, name } = self.target;
        let image = build.image.reference(self.target)?;
        let options = &build.options;
        let objects = self.objects();
        let (deployed, has_secrets, ()) = tokio::try_join!(
            async { objects.read().await.map_err(CliError::from) },
            secret::check(&self.client, namespace, name, &options.required_secrets),
            hosts::check(&self.client, self.target, &options.hosts),
        )?;
        if deployed.template().is_none() && !has_secrets && !self.options.yes {
            reject_local_database(&build)?;
        }
        let workload = self.plan(&build, &image, &deployed, has_secrets).await?;
        secret::check_overrides(&self.client, namespace, name, &workload.objects).await?;
        let preview = objects.preview(&deployed, &workload).await?;
        let snapshot = deployed.snapshot();
        // A new project file lacks the flags of earlier runs, and a script must not switch to empty storage unasked.
        let needs_consent = options.has_project_file && removals::leaves_data(&snapshot, &preview, name);
        self.confirm(&removals::between(&snapshot, &preview, name, options), needs_consent).await?;

        *self.connected = Some(self.client.clone());
        if deployed.template().is_none() {
            objects.create_namespace().await?;
            objects.wait_for_service_account().await;
        }
        build.image.push(&self.client, self.target).await?;

        let previous = snapshot.get("Deployment", "/spec/template");
        Ok(Version { build, image, workload, deployment: preview.get("Deployment", ""), previous })
    }

    /// Builds the objects, with the locations of the app's data that no option selects.
    async fn plan(
        &self,
        build: &Build,
        image: &str,
        deployed: &Deployed,
        has_secrets: bool,
    ) -> Result<Workload, CliError> {
        let options = &build.options;
        let secret = self.objects().volume_sources.secret_name(&options.mounts.secret_data()).await?;
        let data =
            DataDefaults { template: deployed.template().filter(|template| !linux_pod::is_linux_target(template)) };

        let mut defaults = Vec::new();
        if options.annotation(SQLITE.key).is_none() && !options.is_linux_target() {
            defaults.push((SQLITE.key, data.sqlite()));
        }
        if options.annotation(KEY_VALUE.key).is_none() && !options.is_linux_target() {
            defaults.push((KEY_VALUE.key, data.key_value(&build.image, &self.target.name)));
        }

        let defaults: Vec<_> = defaults.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))).collect();
        let spec = deployed.deployment().and_then(|deployment| deployment.spec);
        let replicas = spec.as_ref().and_then(|spec| u16::try_from(spec.replicas?).ok());
        let container = spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.containers.first());
        let is_unchecked = container.is_some_and(|container| {
            container.startup_probe.is_none() && container.image.as_deref().map(repository) == Some(repository(image))
        });
        let existing = Existing { has_secrets, replicas, is_unchecked };
        let mut workload = options.workload(build.kind, self.target, image, &secret, &defaults, &existing);

        let deployment = workload.objects.iter_mut().find(|object| object["kind"] == "Deployment");
        let Some((old, deployment)) = spec.zip(deployment) else { return Ok(workload) };
        let template = &mut deployment["spec"]["template"];
        // Dropping the annotation would replace the Pods of an unchanged app.
        if let Some(time) =
            revisions::restarted_at(&old.template).filter(|_| options.annotation(RESTARTED_AT).is_none())
        {
            template["metadata"]["annotations"][RESTARTED_AT] = time.as_str().into();
        }

        let kept = foreign_fields::carry_over(&linux_pod::without_own_fields(json!(old.template)), template);
        if !kept.is_empty() {
            print_hint(&printable(&format!("Keeping what another tool has added to the Pods: {}", kept.join(", "))));
        }
        Ok(workload)
    }

    /// Prints the removals. Before the session's first change, a user at a terminal must confirm them. With
    /// `needs_consent`, any other user must pass `--yes`.
    async fn confirm(&self, removals: &[String], needs_consent: bool) -> Result<(), RunError> {
        for removal in removals {
            print_hint(&printable(&format!("warning: this run {removal}")));
        }

        // A prompt on a redirected stderr would be invisible.
        let is_at_terminal = prompt::is_interactive() && io::stderr().is_terminal();
        if removals.is_empty() || self.options.yes || self.connected.is_some() {
            return Ok(());
        }
        if !is_at_terminal {
            return if needs_consent { Err(RunError::Declined) } else { Ok(()) };
        }

        // On a thread of its own, so that Ctrl-C is still handled.
        let question = format!("Deploy {} with these changes?", self.target.name);
        let is_confirmed = spawn_blocking(move || prompt::confirm(&question)).await.unwrap_or(false);
        if is_confirmed { Ok(()) } else { Err(RunError::Declined) }
    }
}

/// Fails for an app without variables whose database is on localhost. Drivers connect lazily, so it would pass its health check.
fn reject_local_database(build: &Build) -> Result<(), RunError> {
    match &build.image {
        Image::Linux(image) if build.options.base_env.is_empty() && build.options.env.is_empty() => {
            image.local_database.clone().map_or(Ok(()), |location| Err(RunError::LocalDatabase(location)))
        }
        _ => Ok(()),
    }
}

/// Returns an image reference without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _digest)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}
