//! Describes a rollout that continues after Ctrl-C.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, Client};
use tokio::time::timeout;

use super::revisions::{self, Revisions};
use crate::{CliError, output::print_hint};

/// Keeps an unreachable cluster from delaying the exit after Ctrl-C.
pub const STATE_TIMEOUT: Duration = Duration::from_secs(2);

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

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::pending};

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
