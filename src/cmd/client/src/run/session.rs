//! Deploys each build and reports on its rollout.

use std::{
    collections::HashSet,
    io::{self, IsTerminal},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use component_helpers::messages::UNTOLERATED_TAINT;
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt, api::DeleteParams};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

use super::{
    Build, Image, Run, RunError, Target,
    data_defaults::DataDefaults,
    ingress,
    logs::{FOLLOWED_PODS_MAX, Logs},
    manifests::{Kind, Workload},
    node_port,
    objects::{Deployed, Objects},
    observer::Observer,
    port_forward::PortForward,
    removals,
    rollout::{self, Backend, Rollout, Status},
};
use crate::{
    CliError, brokers,
    output::{print_error, print_hint, print_line, printable},
    prompt,
    push::push,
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
    built_at: Instant,
    /// Cleared once the status has left `Progressing`.
    deadline: Option<Instant>,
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
                () = async { sleep_until(deadline.expect("checked by the guard")).await }, if deadline.is_some() => {
                    Err(self.time_out())
                }
            };
        }
    }

    async fn deploy(&mut self, build: Build) -> Result<Flow, CliError> {
        let Target { namespace, name } = self.target;
        let image = build.image.reference(self.target)?;
        let objects = Objects::new(self.client.clone(), namespace, name);
        let deployed = objects.read().await?;
        let workload = self.plan(&build, &image, &objects, &deployed).await?;
        let preview = objects.preview(&deployed, &workload).await?;
        self.confirm(&removals::between(&deployed.snapshot(), &preview, name, &self.options.workload)).await?;

        *self.connected = Some(self.client.clone());
        if let Image::Built { artifact, .. } = &build.image {
            push(&self.client, artifact, &self.target.repository()).await?;
        }
        let applied = objects.apply(deployed, &workload).await?;
        self.delete_stale_pods().await?;

        print_hint(&format!("Starting {image}"));
        if workload.replicas > FOLLOWED_PODS_MAX && !self.options.detach {
            print_hint(&format!("Following the logs of {FOLLOWED_PODS_MAX} Pods"));
        }
        self.current = Some(Progress {
            rollout: Rollout { workload, applied },
            built_at: build.finished,
            deadline: Some(Instant::now() + Duration::from_secs(self.options.timeout.into())),
            status: Status::Progressing,
            was_ready: false,
            had_pods: false,
            printed: HashSet::new(),
        });
        self.report().await
    }

    /// Builds the objects, with the locations of the app's data that no option selects.
    async fn plan(
        &self,
        build: &Build,
        image: &str,
        objects: &Objects,
        deployed: &Deployed,
    ) -> Result<Workload, CliError> {
        use runtime_ipc::{keyvalue::ANNOTATION as KEY_VALUE, sqlite::ANNOTATION as SQLITE};

        let options = &self.options.workload;
        let secret = objects.secrets.name_for(&options.mounts.secret_data()).await?;
        let data =
            DataDefaults { client: &self.client, template: deployed.template(), is_cluster_new: self.is_cluster_new };
        let mut defaults = Vec::new();
        if options.annotation(SQLITE).is_none() {
            defaults.push((SQLITE, data.sqlite().await?));
        }
        if options.annotation(KEY_VALUE).is_none() {
            defaults.push((KEY_VALUE, data.key_value(&build.image, &self.target.name).await?));
        }

        let defaults: Vec<_> = defaults.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))).collect();
        Ok(options.workload(build.kind, self.target, image, &secret, &defaults))
    }

    /// Prints the removals. Before the session's first change, a user at a terminal must confirm them.
    async fn confirm(&self, removals: &[String]) -> Result<(), RunError> {
        for removal in removals {
            print_hint(&printable(&format!("warning: this run {removal}")));
        }

        // A prompt on a redirected stderr would be invisible.
        let is_at_terminal = prompt::is_interactive() && io::stderr().is_terminal();
        if removals.is_empty() || self.options.yes || self.connected.is_some() || !is_at_terminal {
            return Ok(());
        }

        // On a thread of its own, so that Ctrl-C is still handled.
        let question = format!("Deploy {} with these changes?", self.target.name);
        let is_confirmed = spawn_blocking(move || prompt::confirm(&question)).await.unwrap_or(false);
        if is_confirmed { Ok(()) } else { Err(RunError::Declined) }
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

    /// Reports what has changed in the cache.
    async fn report(&mut self) -> Result<Flow, CliError> {
        let Some(current) = &mut self.current else { return Ok(Flow::Continue) };
        let mut pods = current.rollout.select(self.observer.pods());
        pods.retain(|pod| !self.stale_pods.contains(&pod.name_any()));
        let backends = rollout::backends(&self.observer.slices());
        let mut status = current.rollout.status(&pods, &backends);
        self.backends.send_replace(backends);
        if !self.options.detach {
            self.logs.follow(&current.rollout.workload, &pods);
        }

        let is_transient = |message: &str| self.is_cluster_new && message.contains(UNTOLERATED_TAINT);
        if matches!(&status, Status::Failed(cause) if is_transient(cause)) {
            status = Status::Progressing;
        }
        for event in self.observer.take_events(&pods) {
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
        if is_job && current.had_pods && pods.is_empty() {
            status = Status::Failed("was deleted".to_owned());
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
            Status::Ready if !was_ready => self.report_ready(&pods).await,
            Status::Progressing | Status::Ready => Ok(Flow::Continue),
            Status::Exited { code, description } => self.report_exit(&pods, code, &description).await,
            // Kubernetes restarts a server that has worked.
            Status::Failed(description) if was_ready && !is_job => {
                print_hint(&format!("warning: {} {description}", self.target.name));
                Ok(Flow::Continue)
            }
            Status::Failed(description) => {
                let limit = if self.options.detach { FAILURE_TAIL_TIMEOUT } else { FAILURE_LOGS_TIMEOUT };
                let _ = timeout(limit, self.finish_logs(&pods)).await;
                Err(RunError::RolloutFailed { name: self.target.name.clone(), description }.into())
            }
        }
    }

    async fn report_ready(&mut self, pods: &[Arc<Pod>]) -> Result<Flow, CliError> {
        let flow = if self.options.detach { Flow::Done } else { Flow::Continue };
        let Some(current) = self.current.as_ref().filter(|current| current.rollout.workload.kind != Kind::Job) else {
            return Ok(flow);
        };

        let scheme = current.rollout.workload.kind.scheme();
        let node_port = current.rollout.applied.node_port;
        print_hint(&format!("{} is ready after {} ms", self.target.name, current.built_at.elapsed().as_millis()));
        if !current.rollout.workload.kind.is_server() {
            return Ok(flow);
        }

        let url = match (&self.options.workload.host, current.rollout.workload.host_port) {
            (Some(host), _) => Some(ingress::url(&self.client, self.target, host).await?),
            (None, Some(port)) => {
                let ip = pods.iter().find_map(|pod| node_port::host_ip(pod));
                ip.map(|ip| format!("{scheme}://{}", SocketAddr::new(ip, port)))
            }
            (None, None) => self.address(pods, node_port).await?.map(|address| format!("{scheme}://{address}")),
        };
        if let Some(url) = url.as_ref().filter(|_| url != self.url) {
            print_line(url);
        }
        self.url = url;
        Ok(flow)
    }

    /// Returns an address that works from this host, and starts forwarding a port if there is no other.
    async fn address(&mut self, pods: &[Arc<Pod>], node_port: Option<u16>) -> Result<Option<SocketAddr>, CliError> {
        if let Some(forward) = &self.port_forward {
            return Ok(Some(forward.address));
        }

        if let Some(port) = node_port {
            let Target { namespace, name } = self.target;
            if let Some(conflict) = node_port::find_conflict(&self.client, pods, &format!("{namespace}/{name}")).await {
                return Err(RunError::NodePortConflict(conflict).into());
            }
            if let Some(address) = node_port::find_reachable(pods, port).await {
                return Ok(Some(address));
            }
            print_hint(&format!("warning: node port {port} is not reachable from this host"));
        }
        if self.options.detach {
            print_hint("To forward a local port instead, run without --detach");
            return Ok(None);
        }

        let client = self.options.cluster.direct_client()?;
        let namespace = self.target.namespace.clone();
        let port = self.options.workload.port_forward.unwrap_or(0);
        let forward = PortForward::start(client, namespace, port, self.backends.subscribe())
            .await
            .map_err(|source| CliError::System { action: "listen on the port to forward", source })?;
        print_hint("Forwarding a local port while this command runs");
        Ok(Some(self.port_forward.insert(forward).address))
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
