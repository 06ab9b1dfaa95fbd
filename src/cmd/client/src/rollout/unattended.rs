//! Judges the rollout of a Deployment that the caller writes, as `coracle deploy` would. Sites apply their channels with this.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, Client, ResourceExt, core::Selector};
use serde_json::json;
use tokio::time::Instant;

use super::{Change, Goal, Monitor, revisions};
use crate::{
    CliError,
    migrations::Schema,
    run,
    secret::{self, SecretError},
    task::release,
};

/// A Deployment whose release command has succeeded, and that is about to be written.
pub struct UnattendedRollout {
    monitor: Monitor,
    schema: Schema,
    goal: Goal,
    checks_response: bool,
}

impl UnattendedRollout {
    /// Runs the release command of `desired`, and starts watching. Until `node_ready_by`, an unschedulable Pod is no failure.
    ///
    /// # Errors
    /// Fails if a required secret is not set, or the release command fails.
    pub async fn prepare(
        client: &Client,
        desired: &Deployment,
        timeout: Duration,
        node_ready_by: Instant,
    ) -> Result<Self, CliError> {
        let namespace = desired.namespace().unwrap_or_default();
        let name = desired.name_any();
        let spec = desired.spec.clone().unwrap_or_default();
        let selector =
            Selector::try_from(spec.selector).map_err(|error| CliError::Usage(format!("{name}: {error}")))?;
        let goal = Goal { timeout, needs_brokers: true, node_ready_by: Some(node_ready_by), ..Goal::default() };

        match secret::check(client, &namespace, &name, &secret::required(&spec.template, &name)).await {
            // The reader is at the hub, where the command would set the hub's own secret.
            Err(CliError::Secret(missing @ SecretError::Missing { .. })) => {
                return Err(CliError::Usage(format!("{missing} at the site, or with --site")));
            }
            result => result?,
        };

        run::Objects::new(client.clone(), &namespace, &name).wait_for_service_account().await;
        let current = Api::<Deployment>::namespaced(client.clone(), &namespace).get_opt(&name).await?;
        let schema = Schema::compare(client, desired, current.as_ref().and_then(revisions::template)).await?;
        release::run(client, &namespace, &name, &spec.template, goal).await?;

        // Their cause may have been fixed, and their backoff would hide that for minutes.
        let mut monitor = Monitor::start(client, &namespace, &name, &selector.to_string(), None).await?;
        monitor.replace_pods(&monitor.failing_pods()).await?;

        let template = json!(spec.template);
        let has_health_path = template.pointer("/spec/containers/0/startupProbe/tcpSocket").is_none();
        Ok(Self { monitor, schema, goal, checks_response: run::is_linux_target(&template) && !has_health_path })
    }

    /// Waits until the Deployment, as it has been written, is healthy and its database has its migrations.
    ///
    /// # Errors
    /// Fails as soon as one of its Pods does. Nothing is undone.
    pub async fn wait(mut self) -> Result<(), CliError> {
        let Monitor { client, namespace, name, .. } = &self.monitor;
        let applied = Api::<Deployment>::namespaced(client.clone(), namespace).get(name).await?;

        let mut change = Change::adopt(&self.monitor, applied, None, self.schema, self.goal);
        change.wait(&mut self.monitor).await?;
        if self.checks_response {
            self.monitor.check_response(&change.rollout).await?;
        }
        Ok(())
    }
}
