//! Reads the logs of an app's Pods.

use std::{collections::HashSet, io, ops::ControlFlow, pin::pin, sync::Arc};

use futures::{AsyncBufReadExt, AsyncReadExt};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt, api::LogParams};
use tokio::task::JoinSet;
use tracing::Instrument;

use crate::{AppClient, Event, Warning, pods::container};

/// Maximum number of Pods whose logs are followed.
pub(crate) const FOLLOWED_PODS_MAX: usize = 10;
/// Number of earlier lines shown of a server's log.
const TAIL_LINES: i64 = 50;
/// Longer lines are written in pieces.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The stream to which a command writes a line of a log.
#[derive(Debug, Clone, Copy)]
pub enum Sink {
    /// For the logs that are the command's output.
    Stdout,
    /// For those that explain its progress or its failure.
    Stderr,
}

/// One log stream per container attempt. Dropping it closes them.
pub(crate) struct Logs {
    app: AppClient,
    /// Pod names and restart counts.
    followed: HashSet<(String, i32)>,
    streams: JoinSet<()>,
}

impl Logs {
    /// Creates a follower without streams.
    pub fn new(app: AppClient) -> Self {
        Self { app, followed: HashSet::new(), streams: JoinSet::new() }
    }

    /// Reports the logs of newly started containers. With several `replicas`, lines start with the Pod's name. A Job has none.
    pub fn follow(&mut self, pods: &[Arc<Pod>], replicas: Option<usize>, sink: Sink) {
        while self.streams.try_join_next().is_some() {}

        for (pod, attempt) in
            pods.iter().take(FOLLOWED_PODS_MAX).filter_map(|pod| Some((pod.name_any(), attempt(pod)?)))
        {
            if !self.followed.insert((pod.clone(), attempt)) {
                continue;
            }

            let prefix = if replicas > Some(1) { format!("[{pod}] ") } else { String::new() };
            let tail_lines = replicas.and(Some(TAIL_LINES));
            let parameters = LogParams { follow: true, tail_lines, ..LogParams::default() };
            let app = self.app.clone();
            let stream = async move {
                let report = |line| {
                    app.report(Event::Log(sink, line));
                    ControlFlow::Continue(())
                };
                if let Err(source) = read(&app.api(), &pod, &parameters, &prefix, report).await {
                    app.report(Warning::LogLost { pod, source });
                }
            };
            self.streams.spawn(stream.in_current_span());
        }
    }

    /// Waits until all streams have ended.
    pub async fn drain(&mut self) {
        while self.streams.join_next().await.is_some() {}
    }

    /// Reports the end of the log of a failed container.
    pub async fn report_tail(&self, pods: &[Arc<Pod>]) {
        let is_unready = |pod: &Pod| container(pod).is_some_and(|container| !container.ready);
        if let Some(pod) = pods.iter().find(|pod| attempt(pod).is_some() && is_unready(pod)) {
            self.report_tail_of(pod).await;
        }
    }

    /// Like [`Self::report_tail`], for a container that may be ready.
    pub async fn report_tail_of(&self, pod: &Pod) {
        let Some(status) = container(pod) else { return };
        let api = self.app.api::<Pod>();
        let report = |line: &str| self.app.report(Event::Log(Sink::Stderr, format!("{line}\n").into_bytes()));
        let parameters =
            LogParams { container: Some(status.name.clone()), tail_lines: Some(TAIL_LINES), ..LogParams::default() };

        // A container that fails its health check logs the same lines for each probe. They would hide the first error.
        if status.restart_count == 0 && status.state.as_ref().is_some_and(|state| state.running.is_some()) {
            let parameters = LogParams { tail_lines: Some(TAIL_LINES * 20), ..parameters };
            let log = api.logs(&pod.name_any(), &parameters).await.unwrap_or_default();
            let mut seen = HashSet::new();
            let lines: Vec<_> = log.lines().filter(|line| seen.insert(*line)).collect();
            lines.iter().rev().take(TAIL_LINES as usize).rev().for_each(|line| report(line));
            return;
        }

        // The first restart has no backoff, so the current log may be that of a container that has not failed yet. In
        // that case the second request finds the container that has.
        let current = api.logs(&pod.name_any(), &parameters).await;
        let previous = api.logs(&pod.name_any(), &LogParams { previous: true, ..parameters }).await;
        if let Ok(log) = previous.or(current) {
            log.lines().for_each(report);
        }
    }
}

/// The restart count of the container whose log is available, if one has started.
fn attempt(pod: &Pod) -> Option<i32> {
    let container = container(pod)?;
    let mut states = container.state.iter().chain(&container.last_state);
    states.any(|state| state.running.is_some() || state.terminated.is_some()).then_some(container.restart_count)
}

/// Passes each line of a log to `receive`, with `prefix` before it, until the log ends or `receive` breaks.
///
/// # Errors
/// Fails if the request fails.
pub async fn read(
    api: &Api<Pod>,
    pod: &str,
    parameters: &LogParams,
    prefix: &str,
    receive: impl Fn(Vec<u8>) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut log = pin!(api.log_stream(pod, parameters).await.map_err(io::Error::other)?);
    loop {
        let mut line = prefix.as_bytes().to_vec();
        if log.as_mut().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 || receive(line).is_break() {
            return Ok(());
        }
    }
}
