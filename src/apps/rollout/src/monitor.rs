//! Feeds the state machine from the watches, and reports a rollout's progress.

use std::{collections::HashSet, sync::Arc, time::Duration};

use component_base::{errors::printable, timer::sleep_until_some};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::runtime::watcher::Config;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{
    AppClient, Error, Warning, brokers,
    health::{self, HealthFailure},
    logs::{Logs, Sink},
    machine::{Failure, Observation, Rollout, State, creation_failure},
    objects::delete_object,
    observer::Observer,
    pods::{self, Backend, Exit},
};

/// How long a failure waits for the last followed lines. The streams of healthy Pods never end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the end of a log that is not followed. Its request ends unless the node is unreachable.
const TAIL_TIMEOUT: Duration = Duration::from_secs(10);

/// Follows the rollouts of one Deployment or Job.
pub struct Monitor {
    /// Its name is that of the Deployment or Job.
    pub app: AppClient,
    observer: Observer,
    logs: Logs,
    /// `None` if logs are reported only after a failure.
    sink: Option<Sink>,
    omits_logs: bool,
    backends: watch::Sender<Vec<Backend>>,
    /// Replicas have the same warnings, which are reported once.
    reported: HashSet<String>,
}

/// A state of a rollout that is no error.
pub enum Milestone {
    /// All Pods of the Deployment are ready, or the container of the Job runs.
    Ready,
    /// The Job's container has exited, with any code.
    Exited(Exit),
}

impl Monitor {
    /// Starts watching. Call it before the change, because earlier Events are not reported. `selector` is that of the Pods.
    pub async fn start(app: AppClient, selector: &str, sink: Option<Sink>) -> Result<Self, Error> {
        let AppClient { client, namespace, name, .. } = &app;
        Ok(Self {
            observer: Observer::start(client, namespace, name, Config::default().labels(selector)).await?,
            logs: Logs::new(app.clone()),
            app,
            sink,
            omits_logs: false,
            backends: watch::Sender::default(),
            reported: HashSet::new(),
        })
    }

    /// Returns the app's objects, as last seen.
    pub fn observation(&self) -> Observation {
        self.observer.observation()
    }

    /// Returns the ready endpoints, which stay current while [`Self::next`] runs.
    pub fn backends(&self) -> watch::Receiver<Vec<Backend>> {
        self.backends.subscribe()
    }

    /// Stops reporting the log of a failure, because the user is attached to the container.
    pub fn omit_logs(&mut self) {
        self.omits_logs = true;
    }

    /// Lets the next version report warnings that an earlier one has had.
    pub fn reset_warnings(&mut self) {
        self.reported.clear();
    }

    /// Returns the Pods that cannot start, or that fail their health check.
    pub fn failing_pods(&self) -> Vec<Arc<Pod>> {
        let Observation { mut pods, probe_failures, .. } = self.observation();
        pods.retain(|pod| {
            pods::scheduling_failure(pod).is_some()
                || pods::start_failure(pod).is_some()
                || HealthFailure::of(pod, &probe_failures).is_some()
        });
        pods
    }

    /// Deletes Pods whose status is out of date. No rollout is judged by them.
    pub async fn replace_pods(&mut self, pods: &[Arc<Pod>]) -> Result<(), Error> {
        let api = self.app.api::<Pod>();
        for pod in pods {
            delete_object(&api, pod).await?;
            self.observer.ignore(pod);
        }
        Ok(())
    }

    /// Waits until none of the Pods that have been seen can run any more.
    pub async fn wait_until_stopped(&mut self) {
        while !self.observation().pods.iter().all(|pod| pods::is_stopped(pod)) {
            self.changed().await;
        }
    }

    async fn changed(&mut self) {
        if let Err(error) = self.observer.changed().await {
            self.app.report(Warning::WatchBroken(error));
        }
    }

    /// Waits for the next state. For a Deployment that is ready, it reports logs and warnings, and never returns.
    ///
    /// # Errors
    /// Fails as soon as one of the rollout's Pods does, and reports the end of that Pod's log.
    pub async fn next(&mut self, rollout: &mut Rollout) -> Result<Milestone, Error> {
        loop {
            let now = Instant::now();
            let seen = self.observation();
            let pods = rollout.pods(&seen);
            let events = self.observer.take_events(rollout.owner(&seen), &pods);
            self.backends.send_replace(seen.backends.clone().unwrap_or_default());
            self.report(rollout, &pods, &events, now);

            match rollout.step(&seen, &events, now) {
                None | Some(State::Progressing | State::Trial { .. }) => {}
                Some(State::Ready) => return Ok(Milestone::Ready),
                Some(State::Exited(exit)) => {
                    if exit.code != 0 || self.sink.is_some() {
                        self.finish_logs(&pods).await;
                    }
                    return Ok(Milestone::Exited(exit));
                }
                Some(State::Failed(failure)) => return Err(self.explain(failure, rollout, &pods).await),
                Some(State::Superseded) => return Err(Error::Superseded(self.app.name.clone())),
            }

            let wake_at = rollout.wake_at(now);
            tokio::select! {
                () = self.changed() => {}
                () = sleep_until_some(wake_at.and(rollout.pulls.next_reminder())) => {
                    if let Some(pull) = rollout.pulls.remind(Instant::now()) {
                        self.app.report(pull);
                    }
                }
                () = sleep_until_some(wake_at) => {}
            }
        }
    }

    fn report(&mut self, rollout: &Rollout, pods: &[Arc<Pod>], events: &[Arc<Event>], now: Instant) {
        if let Some(sink) = self.sink {
            self.logs.follow(pods, rollout.replicas(), sink);
        }

        let events = events.iter().filter(|event| rollout.is_serving() || !health::is_slow_start(event, pods));
        let mut warnings: Vec<_> = events.filter_map(|event| describe(event, rollout, now)).collect();
        for pod in pods {
            warnings.extend(brokers::warning(pod).map(|(reason, message)| format!("{reason}: {message}")));
            if rollout.is_serving() {
                let failure = pods::start_failure(pod).or_else(|| Some(pods::exit(pod)?.description));
                warnings.extend(failure.map(|failure| format!("{} {failure}", self.app.name)));
            }
        }
        for warning in warnings {
            if self.reported.insert(warning.clone()) {
                self.app.report(Warning::Pod(warning));
            }
        }
    }

    async fn explain(&mut self, failure: Failure, rollout: &Rollout, pods: &[Arc<Pod>]) -> Error {
        let name = self.app.name.clone();
        let seconds = rollout.goal.timeout.as_secs();
        let description = match failure {
            Failure::Pod(description) => Some(description),
            Failure::Health(failure) => Some(failure.explain(&self.app.client).await),
            Failure::Timeout => {
                let obstacle = pods.iter().find_map(|pod| pods::obstacle(pod));
                obstacle.map(|obstacle| printable(&format!("is not ready after {seconds} s: {obstacle}")))
            }
        };

        let limit = if self.sink.is_some() { DRAIN_TIMEOUT } else { TAIL_TIMEOUT };
        let _ = timeout(limit, self.finish_logs(pods)).await;
        match description {
            Some(description) => Error::RolloutFailed { name, description },
            None => Error::RolloutTimeout { namespace: self.app.namespace.clone(), name, seconds },
        }
    }

    async fn finish_logs(&mut self, pods: &[Arc<Pod>]) {
        if self.sink.is_some() {
            self.logs.drain().await;
        } else if !self.omits_logs {
            self.logs.report_tail(pods).await;
        }
    }
}

/// Formats a Warning Event, unless it is expected or becomes the command's error.
fn describe(event: &Event, rollout: &Rollout, now: Instant) -> Option<String> {
    let reason = event.reason.as_deref()?;
    let message = event.message.as_deref()?;
    let is_expected = reason == "FailedScheduling" && rollout.is_node_starting(now);
    let is_error = creation_failure(event).is_some() && !rollout.is_serving();
    (event.type_.as_deref()? == "Warning" && !is_expected && !is_error).then(|| format!("{reason}: {message}"))
}
