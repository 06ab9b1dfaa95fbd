//! Rolls out a prepared version: its release command, its Pods, and then its routes.

use std::{mem, time::Duration};

use k8s_openapi::api::apps::v1::Deployment;
use tokio::time::Instant;

use super::{Session, Version};
use crate::{
    CliError,
    migrations::Schema,
    output::print_hint,
    rollout::{
        Change, Goal, Milestone, Provenance, Request, Rollout,
        logs::FOLLOWED_PODS_MAX,
        revisions::{self, Revisions},
    },
    run::{
        RunError, Target, hosts,
        objects::{Deployed, Stage},
    },
    task::release,
};

impl Session<'_> {
    /// Returns once a Deployment is ready, or a Job has exited or satisfies `--detach`.
    pub(super) async fn deploy(&mut self, version: Version) -> Result<(), CliError> {
        let Target { namespace, name } = self.target;
        let workload = &version.workload;
        let goal = Goal {
            timeout: Duration::from_secs(self.options.timeout.into()),
            has_service: workload.kind.is_server() && workload.host_port.is_none(),
            needs_brokers: true,
            wasm_only_option: version.build.options.wasm_only_option(),
            node_ready_by: self.node_ready_by,
        };
        let objects = self.objects();
        objects.apply_volumes(workload).await?;
        self.monitor.reset_warnings();
        let Some(desired) = &version.deployment else { return self.run_job(&version, goal).await };

        let schema = Schema::compare(&self.client, desired, version.previous.as_ref()).await?;
        if let Some(template) = revisions::template(desired) {
            release::run(&self.client, namespace, name, template, goal).await?;
        }

        // The prompt, the push and the release command may have taken minutes.
        let mut deployed = objects.read().await?;
        let mut change = self.apply(&version, desired, &mut deployed, schema, goal).await?;
        let result = self.complete(&version, &mut change, &mut deployed).await;
        if result.is_err() && change.undo(&mut self.monitor).await {
            self.revert(&mut deployed).await;
        }
        self.current = Some(change.rollout);
        self.prune(&version).await;
        result
    }

    /// Writes the Deployment, and those other objects that take nothing from a version that serves.
    async fn apply(
        &mut self,
        version: &Version,
        desired: &Deployment,
        deployed: &mut Deployed,
        schema: Schema,
        goal: Goal,
    ) -> Result<Change, CliError> {
        let objects = self.objects();
        let provenance = Provenance::new(&self.client, version.build.commit.clone()).await;
        let Some(existing) = deployed.deployment() else {
            objects.apply(deployed, &version.workload, Stage::All).await?;
            let created = objects.create_deployment(desired.clone(), &provenance).await?;
            return Ok(Change::adopt(&self.monitor, created, None, schema, goal));
        };

        let revisions = Revisions::read(&self.client, existing).await?;
        let old = revisions.spec();
        let new = desired.spec.clone().unwrap_or_default();
        let is_serving = revisions.fallback().is_some();
        if !is_serving && old.template == new.template {
            // Their cause may have been fixed, and their backoff would hide that for minutes.
            self.stale_pods.extend(self.monitor.failing_pods());
        }

        objects.apply(deployed, &version.workload, if is_serving { Stage::Additions } else { Stage::All }).await?;
        let request = Request {
            template: Some(new.template),
            strategy: new.strategy,
            replicas: if is_serving { new.replicas.max(old.replicas) } else { new.replicas },
            provenance: Some(provenance),
        };
        let change = Change::apply(&self.monitor, revisions, request, schema, goal).await;
        // A simultaneous deployment may need the additions too.
        if !matches!(change, Ok(_) | Err(CliError::Run(RunError::Superseded(_)))) {
            self.revert(deployed).await;
        }
        change
    }

    /// Waits for the new Pods, makes the remaining changes, and prints the URL.
    async fn complete(
        &mut self,
        version: &Version,
        change: &mut Change,
        deployed: &mut Deployed,
    ) -> Result<(), CliError> {
        let Version { workload, build, .. } = version;
        let name = &self.target.name;
        self.announce(version).await?;
        change.wait(&mut self.monitor).await?;
        if build.options.is_linux_target() && build.options.health.is_none() {
            self.monitor.check_response(&change.rollout).await?;
        }

        self.objects().apply(deployed, workload, Stage::All).await?;
        // Another app may have claimed a host at the same time.
        hosts::check(&self.client, self.target, &build.options.hosts).await?;
        print_hint(&format!("{name} is ready after {} ms", build.finished.elapsed().as_millis()));

        // A node port or an Ingress can still fail, and the restored version then needs its replicas.
        let mut url = self.find_url(version, deployed.node_port()).await?;
        if revisions::replicas(&change.applied) > usize::from(workload.replicas) {
            change.scale(&mut self.monitor, workload.replicas.into()).await?;
            url = self.host_port_url(workload).or(url);
        }
        self.print_url(url);
        Ok(())
    }

    async fn run_job(&mut self, version: &Version, goal: Goal) -> Result<(), CliError> {
        let objects = self.objects();
        let mut deployed = objects.read().await?;
        objects.apply(&mut deployed, &version.workload, Stage::All).await?;
        self.current = None;
        self.prune(version).await;
        self.announce(version).await?;

        let mut rollout = Rollout::of_job(deployed.job_uid().unwrap_or_default(), goal, Instant::now());
        loop {
            match self.monitor.next(&mut rollout).await? {
                Milestone::Ready if self.options.detach => return Ok(()),
                Milestone::Ready => {}
                Milestone::Exited(exit) if exit.code == 0 => return Ok(()),
                Milestone::Exited(exit) => {
                    print_hint(&format!("{} {}", self.target.name, exit.description));
                    return Err(CliError::Exit(u8::try_from(exit.code).unwrap_or(u8::MAX)));
                }
            }
        }
    }

    /// Replaces the stale Pods, and reports that the version is starting.
    async fn announce(&mut self, version: &Version) -> Result<(), CliError> {
        self.monitor.replace_pods(&mem::take(&mut self.stale_pods)).await?;

        print_hint(&format!("Starting {}", version.image));
        if usize::from(version.workload.replicas) > FOLLOWED_PODS_MAX && !self.options.detach {
            print_hint(&format!("Following the logs of {FOLLOWED_PODS_MAX} Pods"));
        }
        Ok(())
    }

    async fn revert(&self, deployed: &mut Deployed) {
        let name = &self.target.name;
        match self.objects().revert(deployed).await.map_err(CliError::from) {
            Ok(kinds) if kinds.is_empty() => {}
            Ok(kinds) => print_hint(&format!("Undid the changes to the {} of {name}", kinds.join(" and "))),
            Err(error) => print_hint(&format!("warning: failed to restore the routes of {name}: {error}")),
        }
    }

    async fn prune(&self, version: &Version) {
        if let Err(error) = self.objects().volume_sources.prune(&version.workload.objects).await {
            print_hint(&format!("warning: failed to delete unused Secrets and ConfigMaps: {}", CliError::from(error)));
        }
    }
}
