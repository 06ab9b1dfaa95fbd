//! Lists and follows the state of the container runtime.

use std::{
    collections::HashMap,
    path::Path,
    time::{Duration, Instant},
};

use cri::{extensions::Extensions, labels, v1};
use fs_utils::watch::FsWatch;
use futures::{StreamExt, TryStreamExt, stream};

use crate::context::Context;
use crate::pod::observed_pod::{ObservedContainer, ObservedPod, ObservedSandbox};
use crate::runtime_events::Events;

/// The range of the pause between two connection attempts. It grows by a quarter instead of doubling, because every
/// file that a starting runtime creates causes an attempt, and the pause after the last of them delays all Pods.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(5);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);
/// Maximum number of concurrent status calls.
const MAX_CONCURRENT_CALLS: usize = 32;

/// Lists the runtime's sandboxes and containers by Pod UID, optionally for a single Pod.
pub async fn observe(cri: &cri::Clients, uid: Option<&str>) -> Result<HashMap<String, ObservedPod>, tonic::Status> {
    let selector: HashMap<String, String> =
        uid.into_iter().map(|uid| (labels::POD_UID.to_owned(), uid.to_owned())).collect();
    let sandbox_filter = v1::PodSandboxFilter { label_selector: selector.clone(), ..Default::default() };
    let container_filter = v1::ContainerFilter { label_selector: selector, ..Default::default() };
    let mut sandboxes = cri.runtime.clone();
    let mut containers = cri.runtime.clone();
    let (sandboxes, containers) = tokio::try_join!(
        sandboxes.list_pod_sandbox(v1::ListPodSandboxRequest { filter: Some(sandbox_filter) }),
        containers.list_containers(v1::ListContainersRequest { filter: Some(container_filter) }),
    )?;

    let mut pods: HashMap<String, ObservedPod> = HashMap::new();
    let statuses = stream::iter(sandboxes.into_inner().items).map(|sandbox| {
        let mut client = cri.runtime.clone();
        async move {
            let request = v1::PodSandboxStatusRequest { pod_sandbox_id: sandbox.id.clone(), verbose: false };
            let status =
                not_found_as_none(client.pod_sandbox_status(request).await)?.and_then(|response| response.status);
            Ok::<_, tonic::Status>((sandbox, status))
        }
    });
    let statuses: Vec<_> = statuses.buffer_unordered(MAX_CONCURRENT_CALLS).try_collect().await?;
    for (sandbox, status) in statuses {
        let uid = sandbox.labels.get(labels::POD_UID).cloned().or_else(|| Some(sandbox.metadata?.uid));
        if let (Some(uid), Some(status)) = (uid, status) {
            pods.entry(uid).or_default().sandboxes.push(ObservedSandbox::from_cri(&status));
        }
    }

    let statuses = stream::iter(containers.into_inner().containers).map(|container| {
        let mut client = cri.runtime.clone();
        async move {
            let request = v1::ContainerStatusRequest { container_id: container.id.clone(), verbose: false };
            let status =
                not_found_as_none(client.container_status(request).await)?.and_then(|response| response.status);
            Ok::<_, tonic::Status>((container, status))
        }
    });
    let statuses: Vec<_> = statuses.buffer_unordered(MAX_CONCURRENT_CALLS).try_collect().await?;
    for (container, status) in statuses {
        let uid = container.labels.get(labels::POD_UID).cloned();
        let observed = status.and_then(|status| ObservedContainer::from_cri(&container.pod_sandbox_id, &status));
        if let (Some(uid), Some(observed)) = (uid, observed) {
            pods.entry(uid).or_default().containers.push(observed);
        }
    }

    for observed in pods.values_mut() {
        let all = std::mem::take(observed);
        observed.replace(all);
    }
    Ok(pods)
}

/// Builds the runtime's state from the first `count` events.
async fn read_initial_events(events: &mut Events, count: usize) -> Result<HashMap<String, ObservedPod>, tonic::Status> {
    let mut pods: HashMap<String, ObservedPod> = HashMap::new();
    for _ in 0..count {
        let event = events.next().await?;
        if let Some(uid) = pod_uid(&event) {
            pods.entry(uid.to_owned()).or_default().merge_event(&event, true);
        }
    }
    Ok(pods)
}

/// Returns the UID of the Pod that an event is about.
pub fn pod_uid(event: &v1::ContainerEventResponse) -> Option<&str> {
    let sandbox = event.pod_sandbox_status.as_ref().and_then(|sandbox| sandbox.metadata.as_ref());
    let of_container = || event.containers_statuses.iter().find_map(|status| status.labels.get(labels::POD_UID));
    sandbox.map(|metadata| &metadata.uid).or_else(of_container).map(String::as_str)
}

/// Maps `NotFound` to `None`, for objects that were removed between a list and a status call.
pub fn not_found_as_none<T>(response: Result<tonic::Response<T>, tonic::Status>) -> Result<Option<T>, tonic::Status> {
    match response {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

/// Follows the runtime until the future is dropped. On each connection, calls `listed` with the runtime name, its
/// extensions and a full list, then `event` for each event. After `lost`, reconnects with backoff or as soon as the
/// socket appears.
pub async fn follow(
    context: &Context,
    files: &FsWatch,
    listed: impl Fn(String, Extensions, HashMap<String, ObservedPod>),
    event: impl Fn(v1::ContainerEventResponse),
    lost: impl Fn(&tonic::Status),
) {
    let cri = &context.cri;
    let socket = &context.config.cri_socket;
    let mut delay = RECONNECT_DELAY_MIN;
    loop {
        let attempt = async {
            // Subscribe before listing, so that no change in between is missed.
            let (mut events, extensions) = Events::subscribe(cri, &context.metrics).await?;
            let version = cri.runtime.clone().version(v1::VersionRequest { version: "v1".to_owned() }).await?;
            let started_at = Instant::now();
            let list = match extensions.initial_events {
                Some(count) => read_initial_events(&mut events, count).await?,
                None => observe(cri, None).await?,
            };
            context.metrics.relisted(started_at.elapsed(), None);
            Ok::<_, tonic::Status>((events, version.into_inner().runtime_name, extensions, list))
        };

        match attempt.await {
            Ok((mut events, runtime_name, extensions, list)) => {
                delay = RECONNECT_DELAY_MIN;
                listed(runtime_name, extensions, list);

                loop {
                    match events.next().await {
                        Ok(message) => event(message),
                        Err(status) => break lost(&status),
                    }
                }
            }
            Err(status) => lost(&status),
        }

        wait_for_socket(socket, files, delay).await;
        delay = (delay * 5 / 4).min(RECONNECT_DELAY_MAX);
    }
}

/// Waits for the agent to restart the runtime, which re-creates its socket. `delay` bounds the wait.
async fn wait_for_socket(socket: &Path, files: &FsWatch, delay: Duration) {
    let dir = socket.parent().unwrap_or(Path::new("/"));
    match files.watch_entries(dir) {
        // A killed runtime leaves a stale socket behind, which its successor replaces.
        Ok(watch) if !cri::client::is_listening(socket).await => {
            let _ = tokio::time::timeout(delay, watch.changed()).await;
        }
        _ => tokio::time::sleep(delay).await,
    }
}
