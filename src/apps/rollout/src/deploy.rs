//! Rolls out a new version: its release command, its Pods, and then its routes.

use std::{future::pending, mem, net::SocketAddr, sync::Arc, time::Duration};

use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Pod, PodTemplateSpec},
};
use tokio::{sync::watch, time::Instant};
use tracing::Instrument;

use crate::{
    AppClient, Backend, Error, Exit, Goal, Milestone, Monitor, Progress, Provenance, Rollout, Warning,
    change::{Change, Request},
    guards::{Review, hosts},
    ingress,
    logs::{FOLLOWED_PODS_MAX, Sink},
    migrations::Schema,
    node_port,
    objects::{Deployed, Objects, Stage},
    pods,
    revisions::{self, Revisions},
    task::release,
    workload::{APP_LABEL, Workload},
    written_files,
};

/// The default time for which a new version must not crash once it is ready.
pub const MIN_READY_SECONDS: u32 = 10;
/// The node of a cluster that has just started can be tainted for this long, although its stored status is Ready.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(30);

/// A version whose image is in its registry.
pub struct Version {
    /// The reference of its image.
    pub image: String,
    /// Its objects.
    pub workload: Workload,
    /// The result of the guards for `workload`.
    pub review: Review,
    /// See [`crate::describe_commit`].
    pub commit: Option<String>,
    /// When its build tools exited.
    pub built_at: Instant,
}

/// The state of a version that has not failed.
pub enum Outcome {
    /// A server is ready at these URLs, one per line.
    Served(String),
    /// A server is ready, and has no address that works from this host.
    Unreachable,
    /// An app that has no address is ready, or a Job whose logs are not followed has started.
    Ready,
    /// The Job's container has exited, with any code.
    Exited(Exit),
}

/// Deploys the versions of one app, one after another.
pub struct Deployer {
    app: AppClient,
    monitor: Monitor,
    /// How long each version may take.
    timeout: Duration,
    follows_logs: bool,
    /// Set if the cluster has just started.
    node_ready_by: Option<Instant>,
    /// The Pods whose status is out of date.
    stale_pods: Vec<Arc<Pod>>,
    /// Later versions do not wait for a firewall again.
    is_node_port_unreachable: bool,
    /// The Deployment's latest change, whose logs are followed, and the routes that undoing it restores.
    current: Option<(Change, Deployed)>,
}

impl Deployer {
    /// Starts watching the app's objects.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or rejects the watches.
    pub async fn start(app: &AppClient, timeout: Duration, follows_logs: bool) -> Result<Self, Error> {
        let selector = format!("{APP_LABEL}={}", app.name);
        Ok(Self {
            app: app.clone(),
            monitor: Monitor::start(app.clone(), &selector, follows_logs.then_some(Sink::Stdout)).await?,
            timeout,
            follows_logs,
            node_ready_by: None,
            stale_pods: Vec::new(),
            is_node_port_unreachable: false,
            current: None,
        })
    }

    /// Allows for the state of a cluster that has just started. Existing Pods are replaced, because they are still
    /// marked Ready although their containers are not running. The node's `not-ready` taint is waited out.
    pub fn expect_cluster_start_up(&mut self) {
        self.node_ready_by = Some(Instant::now() + NODE_START_TIMEOUT);
        self.stale_pods = self.monitor.observation().pods;
    }

    /// Returns the ready endpoints, which stay current while [`Self::deploy`] or [`Self::follow`] runs.
    pub fn backends(&self) -> watch::Receiver<Vec<Backend>> {
        self.monitor.backends()
    }

    /// Rolls out `version`. If the future is dropped, the next call recovers from that as from any other interruption.
    ///
    /// # Errors
    /// Fails if the version does, after restoring the one that served.
    pub async fn deploy(&mut self, version: &Version) -> Result<Outcome, Error> {
        let span = self.app.span();
        Box::pin(self.roll_out(version)).instrument(span).await
    }

    /// Follows a successful [`Self::deploy`], and waits for `duration` if that has started a process.
    ///
    /// # Errors
    /// Fails if the process crashes, after restoring the version that served before.
    pub async fn watch_for_crashes(&mut self, duration: Duration) -> Result<(), Error> {
        let Some((mut change, deployed)) = self.current.take() else { return Ok(()) };
        let span = self.app.span();
        let watch = async {
            let result = change.watch_for_crashes(&mut self.monitor, duration).await;
            self.conclude(change, deployed, result.is_err()).await;
            result
        };
        Box::pin(watch).instrument(span).await
    }

    /// Reports the logs and warnings of the last version until the future is dropped.
    ///
    /// # Errors
    /// Fails if another command replaces the version.
    pub async fn follow(&mut self) -> Result<(), Error> {
        if let Some((change, _)) = &mut self.current {
            self.monitor.next(&mut change.rollout).await?;
        }
        pending().await
    }

    async fn roll_out(&mut self, version: &Version) -> Result<Outcome, Error> {
        let Version { workload, review, .. } = version;
        let goal = Goal {
            timeout: self.timeout,
            has_service: workload.kind.is_server() && workload.host_port.is_none(),
            needs_brokers: true,
            wasm_only_option: workload.wasm_only_option,
            node_ready_by: self.node_ready_by,
        };
        let objects = self.objects();
        objects.apply_volumes(workload).await?;
        self.monitor.reset_warnings();
        let Some(desired) = &review.deployment else { return self.run_job(version, goal).await };

        // The app may have got its volume since the review.
        let desired = &mut desired.clone();
        written_files::attach(&self.app, desired, self.timeout).await?;
        written_files::check(&self.app, desired, self.timeout).await?;
        let schema = prepare_data(&self.app, desired, review.previous.as_ref(), goal).await?;

        // The prompt, the push and the release command may have taken minutes.
        let mut deployed = objects.read().await?;
        let mut change = self.apply(version, desired, &mut deployed, schema, goal).await?;
        let result = self.complete(version, &mut change, &mut deployed).await;
        self.conclude(change, deployed, result.is_err()).await;
        self.prune(version).await;
        result
    }

    /// Undoes a change that has failed, and makes it the one to follow.
    async fn conclude(&mut self, mut change: Change, mut deployed: Deployed, has_failed: bool) {
        if has_failed && change.undo(&mut self.monitor).await {
            self.revert(&mut deployed).await;
        }
        self.current = Some((change, deployed));
    }

    /// Writes the Deployment, and those other objects that take nothing from a version that serves.
    async fn apply(
        &mut self,
        version: &Version,
        desired: &Deployment,
        deployed: &mut Deployed,
        schema: Schema,
        goal: Goal,
    ) -> Result<Change, Error> {
        let objects = self.objects();
        let provenance = Provenance::new(&self.app.client, version.commit.clone()).await;
        let Some(existing) = deployed.deployment() else {
            objects.apply(deployed, &version.workload, Stage::All).await?;
            let created = objects.create_deployment(desired.clone(), &provenance).await?;
            return Ok(Change::adopt(&self.monitor, created, None, schema, goal));
        };

        let revisions = Revisions::read(&self.app.client, existing).await?;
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
        let change = Change::apply(&mut self.monitor, revisions, request, schema, goal).await;
        // A simultaneous deployment may need the additions too.
        if !matches!(change, Ok(_) | Err(Error::Superseded(_))) {
            self.revert(deployed).await;
        }
        change
    }

    /// Waits for the new Pods, and makes the remaining changes.
    async fn complete(
        &mut self,
        version: &Version,
        change: &mut Change,
        deployed: &mut Deployed,
    ) -> Result<Outcome, Error> {
        let workload = &version.workload;
        self.announce(version).await?;
        change.wait(&mut self.monitor).await?;

        self.objects().apply(deployed, workload, Stage::All).await?;
        // Another app may have claimed a host at the same time.
        hosts::check(&self.app, &workload.hosts).await?;
        self.app.report(Progress::Ready { name: self.app.name.clone(), elapsed: version.built_at.elapsed() });

        // A node port or an Ingress can still fail, and the restored version then needs its replicas.
        let mut outcome = self.find_url(workload, deployed.node_port()).await?;
        if revisions::replicas(&change.applied) > usize::from(workload.replicas) {
            change.scale(&mut self.monitor, workload.replicas.into()).await?;
            outcome = self.host_port_url(workload).map_or(outcome, Outcome::Served);
        }
        Ok(outcome)
    }

    async fn run_job(&mut self, version: &Version, goal: Goal) -> Result<Outcome, Error> {
        let objects = self.objects();
        let mut deployed = objects.read().await?;
        objects.apply(&mut deployed, &version.workload, Stage::All).await?;
        self.current = None;
        self.prune(version).await;
        self.announce(version).await?;

        let mut rollout = Rollout::of_job(deployed.job_uid().unwrap_or_default(), goal, Instant::now());
        loop {
            match self.monitor.next(&mut rollout).await? {
                Milestone::Ready if self.follows_logs => {}
                Milestone::Ready => return Ok(Outcome::Ready),
                Milestone::Exited(exit) => return Ok(Outcome::Exited(exit)),
            }
        }
    }

    /// Replaces the stale Pods, and reports that the version is starting.
    async fn announce(&mut self, version: &Version) -> Result<(), Error> {
        self.monitor.replace_pods(&mem::take(&mut self.stale_pods)).await?;

        self.app.report(Progress::Starting(version.image.clone()));
        if usize::from(version.workload.replicas) > FOLLOWED_PODS_MAX && self.follows_logs {
            self.app.report(Progress::FollowingSomePods(FOLLOWED_PODS_MAX));
        }
        Ok(())
    }

    /// Fails if the app's Ingress or node port is not served.
    async fn find_url(&mut self, workload: &Workload, node_port: Option<u16>) -> Result<Outcome, Error> {
        if !workload.hosts.is_empty() {
            return ingress::urls(&self.app, &workload.hosts).await.map(Outcome::Served);
        }
        if !workload.kind.is_server() || workload.host_port.is_some() {
            return Ok(self.host_port_url(workload).map_or(Outcome::Ready, Outcome::Served));
        }
        let Some(port) = node_port.filter(|_| !self.is_node_port_unreachable) else { return Ok(Outcome::Unreachable) };

        let pods = &self.ready_pods();
        if let Some(conflict) = node_port::find_conflict(&self.app, pods).await {
            return Err(Error::NodePortConflict(conflict));
        }
        if let Some(address) = node_port::find_reachable(pods, port).await {
            return Ok(Outcome::Served(workload.kind.url(address)));
        }

        self.app.report(Warning::NodePortUnreachable(port));
        self.is_node_port_unreachable = true;
        Ok(Outcome::Unreachable)
    }

    /// Returns the URL of a server in the host's network.
    fn host_port_url(&self, workload: &Workload) -> Option<String> {
        let port = workload.host_port?;
        let ip = self.ready_pods().iter().find_map(|pod| node_port::host_ip(pod))?;
        Some(workload.kind.url(SocketAddr::new(ip, port)))
    }

    fn ready_pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.monitor.observation().pods;
        pods.retain(|pod| pods::is_active(pod) && pods::has_ready_container(pod));
        pods
    }

    async fn revert(&self, deployed: &mut Deployed) {
        let name = self.app.name.clone();
        match self.objects().revert(deployed).await {
            Ok(kinds) if kinds.is_empty() => {}
            Ok(kinds) => self.app.report(Progress::RoutesRestored { name, kinds }),
            Err(error) => self.app.report(Warning::RoutesNotRestored { name, source: error.into() }),
        }
    }

    async fn prune(&self, version: &Version) {
        if let Err(error) = self.objects().volume_sources.prune(&version.workload.objects).await {
            self.app.report(Warning::NotPruned(error.into()));
        }
    }

    fn objects(&self) -> Objects {
        Objects::new(&self.app)
    }
}

/// Takes the steps before a version's Deployment is written: compares its migrations with the database, and runs its release command.
pub(crate) async fn prepare_data(
    app: &AppClient,
    desired: &Deployment,
    previous: Option<&PodTemplateSpec>,
    goal: Goal,
) -> Result<Schema, Error> {
    let schema = Schema::compare(app, desired, previous).await?;
    if let Some(template) = revisions::template(desired) {
        release::run(app, template, goal).await?;
    }
    Ok(schema)
}
