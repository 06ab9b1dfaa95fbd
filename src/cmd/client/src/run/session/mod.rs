//! Deploys each build and reports on its rollout.

mod deploy;
mod outcome;
mod pulls;

use std::{collections::HashSet, sync::Arc, time::Duration};

use component_base::timer::sleep_until_some;
use component_helpers::messages::UNTOLERATED_TAINT;
use futures::{Stream, StreamExt};
use k8s_openapi::api::{apps::v1::DeploymentSpec, core::v1::Pod};
use kube::{Api, Client, ResourceExt};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use self::pulls::Pulls;
use super::{
    Build, Run, RunError, Target, completion,
    health::HealthFailure,
    logs::Logs,
    manifests::{Kind, WorkloadOptions},
    objects::{Deployed, Objects},
    observer::Observer,
    port_forward::PortForward,
    revisions,
    rollout::{self, Backend, Rollout, Status},
};
use crate::{
    CliError, brokers,
    output::{print_error, print_hint, printable},
};

/// How long a failure waits for the last log lines. The streams of healthy Pods never end.
const FAILURE_LOGS_TIMEOUT: Duration = Duration::from_secs(1);
/// The same with `--detach`, whose log requests end unless the node is unreachable.
const FAILURE_TAIL_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to the cluster, and the state that outlives one rollout.
pub struct Session<'a> {
    options: &'a Run,
    target: &'a Target,
    client: Client,
    /// Set before the first change of the app. Until then, `--rm` must not delete it.
    connected: &'a mut Option<Client>,
    observer: Observer,
    logs: Logs,
    /// Whether this command started the cluster.
    is_cluster_new: bool,
    /// The names of Pods whose status is out of date.
    stale_pods: HashSet<String>,
    backends: watch::Sender<Vec<Backend>>,
    port_forward: Option<PortForward>,
    /// The last URL that was printed.
    url: Option<String>,
    current: Option<Progress>,
}

/// A rollout and what has been reported about it.
struct Progress {
    rollout: Rollout,
    options: WorkloadOptions,
    /// The spec of the version that served before.
    fallback: Option<DeploymentSpec>,
    /// The objects of a staged deployment, until it has succeeded or been undone.
    staged: Option<Deployed>,
    built_at: Instant,
    /// Cleared once the status has left `Progressing`.
    deadline: Option<Instant>,
    pulls: Pulls,
    status: Status,
    was_ready: bool,
    had_pods: bool,
    /// Replicas have the same Events, which are printed once.
    printed: HashSet<String>,
}

/// Whether the subcommand has more to do.
#[derive(PartialEq, Eq)]
enum Flow {
    Continue,
    Done,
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
        Ok(Self {
            options,
            target,
            observer: Observer::start(&client, &target.namespace, &target.name).await?,
            logs: Logs::new(Api::namespaced(client.clone(), &target.namespace)),
            is_cluster_new: false,
            stale_pods: HashSet::new(),
            client,
            connected,
            backends: watch::Sender::default(),
            port_forward: None,
            url: None,
            current: None,
        })
    }

    /// Allows for the state of a cluster that has just started. Existing Pods are replaced, because they are still
    /// marked Ready although their containers are not running. The node's `not-ready` taint is waited out.
    pub fn expect_cluster_start_up(&mut self) {
        self.is_cluster_new = true;
        self.stale_pods = self.observer.pods().iter().map(|pod| pod.name_any()).collect();
    }

    /// Deploys `first` and then each of `builds`, until the Job has exited, `--detach` is satisfied or something fails.
    /// With `--watch`, failures are printed, and it returns only if the user declines the removals.
    ///
    /// # Errors
    /// Fails with [`CliError::Exit`] if the Job fails.
    pub async fn run(
        mut self,
        first: Build,
        mut builds: impl Stream<Item = Result<Build, CliError>> + Unpin,
    ) -> Result<(), CliError> {
        let mut step = self.deploy(first).await;
        loop {
            match step {
                Ok(Flow::Done) if !self.options.watch => return Ok(()),
                Err(error) if !self.options.watch => return Err(error),
                Err(error @ CliError::Run(RunError::Declined)) => return Err(error),
                Ok(Flow::Continue) => {}
                Ok(Flow::Done) | Err(CliError::Exit(_)) => print_hint("Waiting for changes"),
                Err(error) => print_error(&error),
            }

            let deadline = self.current.as_ref().and_then(|current| current.deadline);
            let reminder = deadline.and(self.current.as_ref()).and_then(|current| current.pulls.next_reminder());
            step = tokio::select! {
                Some(build) = builds.next() => match build {
                    Ok(build) => self.deploy(build).await,
                    Err(error) => Err(error),
                },
                changed = self.observer.changed() => match changed {
                    Ok(()) => self.report().await,
                    Err(error) => {
                        print_hint(&format!("warning: {error}; retrying"));
                        Ok(Flow::Continue)
                    }
                },
                () = sleep_until_some(reminder) => {
                    if let Some(line) = self.current.as_mut().and_then(|current| current.pulls.remind(Instant::now())) {
                        print_hint(&printable(&line));
                    }
                    Ok(Flow::Continue)
                }
                () = sleep_until_some(deadline) => {
                    let error = self.time_out();
                    Err(self.recover(error).await)
                }
            };
        }
    }

    fn objects(&self) -> Objects {
        Objects::new(self.client.clone(), &self.target.namespace, &self.target.name)
    }

    /// Reports what has changed in the cache.
    async fn report(&mut self) -> Result<Flow, CliError> {
        let backends = rollout::backends(&self.observer.slices());
        self.backends.send_replace(backends.clone());
        let Some(current) = &mut self.current else { return Ok(Flow::Continue) };

        let mut pods = current.rollout.select(self.observer.pods());
        pods.retain(|pod| !self.stale_pods.contains(&pod.name_any()));
        let health_failure = HealthFailure::find(&pods, &self.observer.probe_failures());
        let mut status = match &health_failure {
            Some(failure) => Status::Failed(failure.describe("")),
            None => current.rollout.status(&pods, &backends),
        };
        if !self.options.detach {
            self.logs.follow(&current.rollout.workload, &pods);
        }

        let is_transient = |message: &str| self.is_cluster_new && message.contains(UNTOLERATED_TAINT);
        if matches!(&status, Status::Failed(cause) if is_transient(cause)) {
            status = Status::Progressing;
        }
        for event in self.observer.take_events(&pods) {
            if let Some(restart) = current.deadline.and_then(|_| current.pulls.observe(&event, Instant::now())) {
                current.deadline = Some(restart + Duration::from_secs(self.options.timeout.into()));
            }

            if let Some(cause) = rollout::creation_failure(&event) {
                status = Status::Failed(format!("failed to start: {cause}"));
            } else if let Some(line) = rollout::describe_event(&event)
                && !is_transient(&line)
                && current.printed.insert(line.clone())
            {
                print_hint(&line);
            }
        }
        for (reason, message) in pods.iter().filter_map(|pod| brokers::warning(pod)) {
            let line = format!("warning: {reason}: {message}");
            if current.printed.insert(line.clone()) {
                print_hint(&printable(&line));
            }
        }

        let is_job = current.rollout.workload.kind == Kind::Job;
        let has_lost_pods = current.had_pods && pods.is_empty();
        if is_job && has_lost_pods {
            status = Status::Failed("was deleted".to_owned());
        }
        if let Some(deployment) = current.rollout.applied.deployment.as_ref().filter(|_| has_lost_pods)
            && !current.was_ready
            && matches!(revisions::refresh(&self.client, deployment).await, Ok(None))
        {
            self.current = None;
            return Err(RunError::Superseded(self.target.name.clone()).into());
        }
        current.had_pods |= !pods.is_empty();
        if status == current.status || matches!(current.status, Status::Exited { .. }) {
            return Ok(Flow::Continue);
        }

        current.status = status.clone();
        current.deadline = None;
        let was_ready = current.was_ready;
        current.was_ready |= status == Status::Ready;
        match status {
            Status::Ready if !was_ready => {
                let flow = self.finish(&pods).await?;

                // The next command reads the Deployment's status, which lags behind the endpoints.
                let applied = self.current.as_ref().and_then(|current| current.rollout.applied.deployment.as_ref());
                if let Some(applied) = applied.filter(|_| flow == Flow::Done) {
                    completion::settle(&self.client, applied).await;
                }
                Ok(flow)
            }
            Status::Progressing | Status::Ready => Ok(Flow::Continue),
            Status::Exited { code, description } => self.report_exit(&pods, code, &description).await,
            // Kubernetes restarts a server that has worked.
            Status::Failed(description) if was_ready && !is_job => {
                print_hint(&format!("warning: {} {description}", self.target.name));
                Ok(Flow::Continue)
            }
            Status::Failed(description) => {
                let description = match health_failure {
                    Some(failure) => failure.explain(&self.client).await,
                    None => description,
                };
                let limit = if self.options.detach { FAILURE_TAIL_TIMEOUT } else { FAILURE_LOGS_TIMEOUT };
                let _ = timeout(limit, self.finish_logs(&pods)).await;

                let error = RunError::RolloutFailed { name: self.target.name.clone(), description };
                Err(self.recover(error.into()).await)
            }
        }
    }

    async fn report_exit(&mut self, pods: &[Arc<Pod>], code: i32, description: &str) -> Result<Flow, CliError> {
        if code != 0 || !self.options.detach {
            self.finish_logs(pods).await;
        }
        if code == 0 {
            return Ok(Flow::Done);
        }

        print_hint(&format!("{} {description}", self.target.name));
        Err(CliError::Exit(u8::try_from(code).unwrap_or(u8::MAX)))
    }

    async fn finish_logs(&mut self, pods: &[Arc<Pod>]) {
        if self.options.detach { self.logs.print_tail(pods).await } else { self.logs.drain().await }
    }

    fn time_out(&mut self) -> CliError {
        let Target { namespace, name } = self.target;
        let seconds = self.options.timeout;
        if let Some(current) = &mut self.current {
            current.deadline = None;

            let pods = current.rollout.select(self.observer.pods());
            let outage = pods.iter().filter(|pod| brokers::is_disconnected(pod)).find_map(|pod| brokers::warning(pod));
            if let Some((reason, message)) = outage {
                let description = printable(&format!("is not ready after {seconds} s: {reason}: {message}"));
                return RunError::RolloutFailed { name: name.clone(), description }.into();
            }
        }
        RunError::RolloutTimeout { namespace: namespace.clone(), name: name.clone(), seconds }.into()
    }
}
