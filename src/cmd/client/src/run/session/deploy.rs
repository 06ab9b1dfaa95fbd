//! Starts the rollout of a build: checks it, confirms its removals, pushes its image and applies its objects.

use std::{
    collections::HashSet,
    io::{self, IsTerminal},
    time::Duration,
};

use k8s_openapi::api::{apps::v1::DeploymentSpec, core::v1::Pod};
use kube::{Api, ResourceExt, api::DeleteParams};
use pod_annotations::{KEY_VALUE, SQLITE};
use tokio::{task::spawn_blocking, time::Instant};

use super::{Flow, Progress, Pulls, Session};
use crate::{
    CliError,
    output::{print_hint, printable},
    prompt,
    push::push,
    run::{
        Build, Image, RunError, Target,
        data_defaults::DataDefaults,
        health::HealthFailure,
        logs::FOLLOWED_PODS_MAX,
        manifests::{Existing, Kind, Workload},
        objects::Deployed,
        removals,
        revisions::{self, RESTARTED_AT, Revisions},
        rollout::{self, Rollout, Status},
    },
    secret,
};

impl Session<'_> {
    pub(super) async fn deploy(&mut self, build: Build) -> Result<Flow, CliError> {
        let Target { namespace, name } = self.target;
        let image = build.image.reference(self.target)?;
        let options = &build.options;
        let objects = self.objects();
        let (mut deployed, has_secrets) = tokio::try_join!(
            async { objects.read().await.map_err(CliError::from) },
            secret::check(&self.client, namespace, name, &options.required_secrets),
        )?;
        let workload = self.plan(&build, &image, &deployed, has_secrets).await?;
        secret::check_overrides(&self.client, namespace, name, &workload.objects).await?;
        objects.reclaim_fields(&mut deployed).await?;
        let preview = objects.preview(&deployed, &workload).await?;
        let snapshot = deployed.snapshot();
        // A new project file lacks the flags of earlier runs, and a script must not switch to empty storage unasked.
        let needs_consent = options.has_project_file && removals::leaves_data(&snapshot, &preview, name);
        self.confirm(&removals::between(&snapshot, &preview, name, options), needs_consent).await?;

        *self.connected = Some(self.client.clone());
        if deployed.template().is_none() {
            objects.create_namespace().await?;
        }
        if let Image::Built { artifact, .. } = &build.image {
            push(&self.client, artifact, &self.target.repository()).await?;
        }

        let fallback = self.prepare_replacement(&deployed).await?;
        // A host name replaces the node port, which must come back if no node serves the Ingress.
        let is_guarded = options.has_project_file || options.health.is_some() || !options.hosts.is_empty();
        let is_staged = is_guarded && fallback.is_some() && workload.kind != Kind::Job;
        let applied = objects.apply(&mut deployed, &workload, is_staged).await?;
        if applied.is_unchanged && fallback.is_none() {
            self.retry_failed_pods();
        }
        self.delete_stale_pods().await?;

        print_hint(&format!("Starting {image}"));
        if workload.replicas > FOLLOWED_PODS_MAX && !self.options.detach {
            print_hint(&format!("Following the logs of {FOLLOWED_PODS_MAX} Pods"));
        }
        self.current = Some(Progress {
            rollout: Rollout { workload, applied },
            options: options.clone(),
            fallback,
            staged: is_staged.then_some(deployed),
            built_at: build.finished,
            deadline: Some(Instant::now() + Duration::from_secs(self.options.timeout.into())),
            pulls: Pulls::default(),
            status: Status::Progressing,
            was_ready: false,
            had_pods: false,
            printed: HashSet::new(),
        });
        self.report().await
    }

    /// Records how the Deployment's latest rollout has ended, and returns the spec of the version that serves.
    async fn prepare_replacement(&self, deployed: &Deployed) -> Result<Option<DeploymentSpec>, CliError> {
        let Some(known) = deployed.deployment() else { return Ok(None) };
        // The prompt and the push may have taken minutes.
        let Some(latest) = revisions::api(&self.client, &known).get_opt(&self.target.name).await? else {
            return Ok(None);
        };

        let revisions = Revisions::read(&self.client, latest).await?;
        revisions.record_outcome(&self.client).await;
        Ok(revisions.fallback())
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
            DataDefaults { client: &self.client, template: deployed.template(), is_cluster_new: self.is_cluster_new };
        if options.has_migrations() {
            data.check_migrations().await?;
        }

        let mut defaults = Vec::new();
        if options.annotation(SQLITE.key).is_none() {
            defaults.push((SQLITE.key, data.sqlite().await?));
        }
        if options.annotation(KEY_VALUE.key).is_none() {
            defaults.push((KEY_VALUE.key, data.key_value(&build.image, &self.target.name).await?));
        }

        let defaults: Vec<_> = defaults.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))).collect();
        let spec = deployed.deployment().and_then(|deployment| deployment.spec);
        let replicas = spec.as_ref().and_then(|spec| u16::try_from(spec.replicas?).ok());
        let existing = Existing { has_secrets, replicas };
        let mut workload = options.workload(build.kind, self.target, image, &secret, &defaults, &existing);

        // Dropping the annotation would replace the Pods of an unchanged app.
        if let Some(time) = spec.as_ref().and_then(|spec| revisions::restarted_at(&spec.template))
            && options.annotation(RESTARTED_AT).is_none()
            && let Some(deployment) = workload.objects.iter_mut().find(|object| object["kind"] == "Deployment")
        {
            deployment["spec"]["template"]["metadata"]["annotations"][RESTARTED_AT] = time.as_str().into();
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

    /// Marks the failed Pods as stale. Their cause may have been fixed, and their backoff would hide that for minutes.
    fn retry_failed_pods(&mut self) {
        let probe_failures = self.observer.probe_failures();
        for pod in self.observer.pods().chunks(1) {
            if rollout::server_failure(pod, true).is_some() || HealthFailure::find(pod, &probe_failures).is_some() {
                self.stale_pods.insert(pod[0].name_any());
            }
        }
    }

    async fn delete_stale_pods(&mut self) -> Result<(), CliError> {
        let api = Api::<Pod>::namespaced(self.client.clone(), &self.target.namespace);
        let names: Vec<_> = self.observer.pods().iter().map(|pod| pod.name_any()).collect();
        for name in names.iter().filter(|name| self.stale_pods.contains(*name)) {
            match api.delete(name, &DeleteParams::default()).await {
                Ok(_) => {}
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
