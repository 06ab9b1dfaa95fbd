//! Waits for a change of any Deployment to complete, and undoes one that has failed.

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use api_client::Reflector;
use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentSpec},
    core::v1::Pod,
};
use kube::{Api, Client, ResourceExt, runtime::watcher::Config};
use tokio::time::timeout;

use super::{
    RunError,
    health::HealthFailure,
    logs::Logs,
    observer::Observer,
    revisions::{self, Revisions},
    rollout,
};
use crate::{CliError, output::print_hint};

const LOGS_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for restored Pods to start, if the strategy `Recreate` has stopped them.
const SETTLE_TIMEOUT_SECONDS: u32 = 30;
/// Keeps an unreachable cluster from delaying the exit after Ctrl-C.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches the rollouts of one Deployment.
pub struct Completion {
    client: Client,
    /// A user who may not watch Pods learns of a failure only through the timeout.
    observer: Option<Observer>,
}

impl Completion {
    /// Starts watching. Call it before the change, because earlier Events are not reported.
    pub async fn start(client: &Client, deployment: &Deployment) -> Result<Self, CliError> {
        let namespace = deployment.namespace().unwrap_or_default();
        let pods = Config::default().labels_from(&revisions::selector(deployment)?);
        let observer = Observer::with_pods(client, &namespace, &deployment.name_any(), pods).await.ok();
        Ok(Self { client: client.clone(), observer })
    }

    /// Waits until `applied` has rolled out, and returns the Deployment at that time. `is_unchanged` means that its
    /// template predates the command.
    ///
    /// # Errors
    /// Fails as soon as one of its Pods does, and prints the end of that Pod's log.
    pub async fn wait(
        &mut self,
        applied: &Deployment,
        is_unchanged: bool,
        seconds: u32,
    ) -> Result<Deployment, CliError> {
        let result = timeout(Duration::from_secs(seconds.into()), self.watch(applied, is_unchanged)).await;
        result.unwrap_or_else(|_elapsed| {
            let namespace = applied.namespace().unwrap_or_default();
            Err(RunError::RolloutTimeout { namespace, name: applied.name_any(), seconds }.into())
        })
    }

    async fn watch(&mut self, applied: &Deployment, is_unchanged: bool) -> Result<Deployment, CliError> {
        let name = applied.name_any();
        let by_name = Config::default().fields(&format!("metadata.name={name}"));
        let mut reflector = Reflector::objects(revisions::api(&self.client, applied), by_name);
        let mut deployments = BTreeMap::new();
        let mut is_listed = false;
        let mut replica_set = None;
        loop {
            tokio::select! {
                Some(delta) = reflector.next() => {
                    delta.apply_to(&mut deployments);
                    is_listed = true;
                }
                () = changed(&mut self.observer), if is_listed => {}
            }

            let latest = match deployments.values().next() {
                // The server that has the watch may lag behind.
                Some(latest) if is_older(latest, applied) => continue,
                Some(latest) if !revisions::is_superseded(applied, latest) => Deployment::clone(latest),
                _ => return Err(RunError::Superseded(name).into()),
            };
            if revisions::is_complete(&latest) {
                return Ok(latest);
            }

            let replicas = latest.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
            if replica_set.is_none() && self.observer.is_some() {
                replica_set = Revisions::read(&self.client, latest).await?.current().and_then(|it| it.set.uid());
            }
            if let Some(uid) = &replica_set
                && let Some(description) = self.failure(uid, replicas, is_unchanged).await
            {
                return Err(RunError::RolloutFailed { name, description }.into());
            }
        }
    }

    /// Describes why a Pod of the ReplicaSet has failed, and prints the end of its log.
    async fn failure(&mut self, replica_set: &str, replicas: i32, is_unchanged: bool) -> Option<String> {
        let observer = self.observer.as_mut()?;
        let mut pods: Vec<Arc<Pod>> = observer.pods();
        pods.retain(|pod| rollout::is_active(pod) && pod.owner_references().iter().any(|it| it.uid == replica_set));
        // A scale-down deletes the failing Pods first.
        if pods.len() > usize::try_from(replicas).unwrap_or(0) {
            return None;
        }

        let events = observer.take_events(&pods);
        let description = if let Some(cause) = events.iter().find_map(rollout::creation_failure) {
            format!("failed to start: {cause}")
        } else if let Some(description) = rollout::server_failure(&pods, is_unchanged) {
            description
        } else {
            let failure = HealthFailure::find(&pods, &observer.probe_failures())?;
            failure.explain(&self.client).await
        };

        if let Some(namespace) = pods.first().and_then(|pod| pod.namespace()) {
            let logs = Logs::new(Api::namespaced(self.client.clone(), &namespace));
            let _ = timeout(LOGS_TIMEOUT, logs.print_tail(&pods)).await;
        }
        Some(description)
    }
}

/// Waits until the Deployment's status shows that `applied` has rolled out. Returns `None` if that takes too long.
pub async fn settle(client: &Client, applied: &Deployment) -> Option<Deployment> {
    Completion { client: client.clone(), observer: None }.wait(applied, true, SETTLE_TIMEOUT_SECONDS).await.ok()
}

/// Records that the template of `applied` has failed, unless it is the one that served before.
pub async fn record_failure(client: &Client, applied: &Deployment, fallback: Option<&DeploymentSpec>) {
    if fallback.map(|spec| &spec.template) != revisions::template(applied)
        && let Ok(revisions) = Revisions::read(client, applied.clone()).await
        && let Some(current) = revisions.current()
    {
        current.set_failed(client, true).await;
    }
}

/// Returns the Deployment from `applied` to `fallback`, and prints the result. It leaves a newer template or scale
/// alone. Returns the Deployment if it has the spec of `fallback` now.
pub async fn undo(client: &Client, applied: &Deployment, fallback: &DeploymentSpec) -> Option<Deployment> {
    let name = applied.name_any();
    let failed = applied.spec.clone().unwrap_or_default();
    if failed == *fallback {
        return Some(applied.clone());
    }

    let restore = |spec: &mut DeploymentSpec| {
        spec.template = fallback.template.clone();
        spec.strategy = fallback.strategy.clone();
        if spec.replicas == failed.replicas {
            spec.replicas = fallback.replicas;
        }
    };
    let restored = match revisions::amend(client, applied, restore).await {
        Ok(Some(restored)) => restored,
        Ok(None) => {
            print_hint(&format!("Another command has changed {name} in the meantime, so nothing was restored"));
            return None;
        }
        Err(error) => {
            let error = CliError::from(error);
            print_hint(&format!("warning: failed to restore {name}: {error}; run `coracle rollback {name}`"));
            return None;
        }
    };

    let what = if failed.template == fallback.template { "scale" } else { "version" };
    let result = settle(client, &restored).await;
    let state = if result.is_some() { "is ready" } else { "is not ready yet" };
    print_hint(&format!("Restored the previous {what} of {name}, which {state}"));
    Some(result.unwrap_or(restored))
}

/// Prints the state of a rollout that the user has stopped waiting for. Returns `false` if there is none.
pub async fn print_interruption(client: &Client, namespace: &str, name: &str) -> bool {
    let hint = describe_interruption(client, namespace, name).await;
    if let Some(hint) = &hint {
        print_hint(&format!("\n{hint}"));
    }
    hint.is_some()
}

async fn describe_interruption(client: &Client, namespace: &str, name: &str) -> Option<String> {
    let read = async {
        match Api::<Deployment>::namespaced(client.clone(), namespace).get_opt(name).await? {
            Some(deployment) if !revisions::is_complete(&deployment) => {
                Revisions::read(client, deployment).await.map(Some)
            }
            _ => Ok::<_, CliError>(None),
        }
    };

    let app = format!("{name} -n {namespace}");
    let Ok(Ok(revisions)) = timeout(STATE_TIMEOUT, read).await else {
        return Some(format!("Any rollout of {name} continues in the cluster; see `coracle status {app}`"));
    };
    Some(match revisions?.outgoing() {
        Some(outgoing) => format!(
            "The rollout of {name} continues in the cluster. The new version replaces revision {} only once it is \
             ready. To cancel it, run `coracle rollback {app}` on the same cluster",
            outgoing.number,
        ),
        None => format!("Not all Pods of {name} are ready; see `coracle status {app}`"),
    })
}

/// Whether `seen` is an earlier generation of the same object.
fn is_older(seen: &Deployment, applied: &Deployment) -> bool {
    seen.metadata.uid == applied.metadata.uid && seen.metadata.generation < applied.metadata.generation
}

/// Waits for a change of the Pods or Events. A broken watch is retried.
async fn changed(observer: &mut Option<Observer>) {
    match observer {
        Some(observer) => while observer.changed().await.is_err() {},
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::Response;
    use kube::client::Body;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn interruption_is_reported_although_the_cluster_does_not_respond() {
        let server = tower::service_fn(|_| pending::<Result<Response<Body>, Infallible>>());
        let hint = describe_interruption(&Client::new(server, "default"), "default", "shop").await;

        assert!(hint.is_some_and(|hint| hint.contains("continues in the cluster")));
    }
}
