//! Deploys each build, and stays attached to the app in between.

mod deploy;
mod prepare;
mod urls;

use std::{future::pending, sync::Arc, time::Duration};

use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use tokio::time::Instant;

use self::prepare::Version;
use super::{APP_LABEL, Build, Run, RunError, Target, objects::Objects, port_forward::PortForward};
use crate::{
    CliError,
    output::{print_error, print_hint},
    rollout::{Monitor, Rollout, logs::Sink},
};

/// The node of a cluster that has just started can be tainted for this long, although its stored status is Ready.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection to the cluster, and the state that outlives one rollout.
pub struct Session<'a> {
    options: &'a Run,
    target: &'a Target,
    client: Client,
    /// Set before the first change of the app. Until then, `--rm` must not delete it.
    connected: &'a mut Option<Client>,
    monitor: Monitor,
    /// Set if this command has started the cluster.
    node_ready_by: Option<Instant>,
    /// The Pods whose status is out of date.
    stale_pods: Vec<Arc<Pod>>,
    port_forward: Option<PortForward>,
    /// The last URL that was printed.
    url: Option<String>,
    /// The Deployment's latest rollout, whose logs are followed.
    current: Option<Rollout>,
}

impl<'a> Session<'a> {
    /// Starts watching the app's objects.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or rejects the watches.
    pub async fn start(
        options: &'a Run,
        target: &'a Target,
        client: Client,
        connected: &'a mut Option<Client>,
    ) -> Result<Self, CliError> {
        let Target { namespace, name } = target;
        let sink = (!options.detach).then_some(Sink::Stdout);
        Ok(Self {
            options,
            target,
            monitor: Monitor::start(&client, namespace, name, &format!("{APP_LABEL}={name}"), sink).await?,
            node_ready_by: None,
            stale_pods: Vec::new(),
            client,
            connected,
            port_forward: None,
            url: None,
            current: None,
        })
    }

    /// Allows for the state of a cluster that has just started. Existing Pods are replaced, because they are still
    /// marked Ready although their containers are not running. The node's `not-ready` taint is waited out.
    pub fn expect_cluster_start_up(&mut self) {
        self.node_ready_by = Some(Instant::now() + NODE_START_TIMEOUT);
        self.stale_pods = self.monitor.observation().pods;
    }

    /// Deploys `build` and then each of `builds`, until the Job has exited, `--detach` is satisfied or something fails.
    /// With `--watch`, failures are printed, and it returns only if the user declines the removals.
    ///
    /// # Errors
    /// Fails with [`CliError::Exit`] if the Job fails.
    pub async fn run(
        mut self,
        mut build: Build,
        mut builds: impl Stream<Item = Result<Build, CliError>> + Unpin,
    ) -> Result<(), CliError> {
        loop {
            let version = self.prepare(build).await;
            // A newer build interrupts the rollout, which the next one recovers from like any other interruption.
            build = tokio::select! {
                biased;
                result = Box::pin(self.serve(version)) => return result,
                build = next_build(&mut builds) => build,
            };
        }
    }

    /// Deploys a version. It returns only when the command is done.
    async fn serve(&mut self, version: Result<Version, CliError>) -> Result<(), CliError> {
        let result = async { self.deploy(version?).await }.await;
        match result {
            Ok(()) if self.current.is_some() && !self.options.detach => {}
            Err(CliError::Run(RunError::Declined)) => return result,
            _ if !self.options.watch => return result,
            Ok(()) | Err(CliError::Exit(_)) => print_hint("Waiting for changes"),
            Err(error) => print_error(&error),
        }

        if let Some(rollout) = &mut self.current {
            self.monitor.next(rollout).await?;
        }
        pending().await
    }

    fn objects(&self) -> Objects {
        Objects::new(self.client.clone(), &self.target.namespace, &self.target.name)
    }
}

/// Waits for a successful build, and prints the errors of others.
async fn next_build(builds: &mut (impl Stream<Item = Result<Build, CliError>> + Unpin)) -> Build {
    while let Some(build) = builds.next().await {
        match build {
            Ok(build) => return build,
            Err(error) => print_error(&error),
        }
    }
    pending().await
}
