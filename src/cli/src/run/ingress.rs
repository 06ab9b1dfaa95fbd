//! Waits until an app's Ingress is served, and derives its URL.

use std::{pin::pin, time::Duration};

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::{core::v1::Event, networking::v1::Ingress};
use kube::{
    Api, Client,
    runtime::{WatchStreamExt, watcher::Config},
};
use tokio::time::{Instant, sleep_until};

use super::Target;
use crate::{CliError, context::print_hint};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// The remaining wait after a Warning Event, whose cause may already have been resolved.
const WARNING_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the URL of `host` once the Ingress has an address.
///
/// # Errors
/// Fails with the Ingress's latest Warning Event if it gets none.
pub async fn url(client: &Client, target: &Target, host: &str) -> Result<String, CliError> {
    let Target { namespace, name } = target;
    let by_name = Config::default().fields(&format!("metadata.name={name}"));
    let ingresses = api_client::watcher(Api::<Ingress>::namespaced(client.clone(), namespace), by_name);
    let warnings =
        Config::default().fields(&format!("involvedObject.kind=Ingress,involvedObject.name={name},type=Warning"));
    let warnings = api_client::watcher(Api::<Event>::namespaced(client.clone(), namespace), warnings);
    let mut ingresses = pin!(ingresses.default_backoff().applied_objects());
    let mut warnings = pin!(warnings.default_backoff().applied_objects().map_ok(|event| event.message.clone()));

    let mut deadline = Instant::now() + STATUS_TIMEOUT;
    let mut cause = "no node serves it; see --ingress in `coracle agent --help`".to_owned();
    loop {
        tokio::select! {
            Some(ingress) = ingresses.next() => {
                if let Some((addresses, port)) = ingress.ok().and_then(|ingress| served_at(&ingress)) {
                    print_hint(&format!("{host} must resolve to {}", addresses.join(" or ")));
                    return Ok(if port == 80 { format!("http://{host}") } else { format!("http://{host}:{port}") });
                }
            }
            Some(warning) = warnings.next() => {
                if let Ok(Some(message)) = warning {
                    cause = message;
                    deadline = deadline.min(Instant::now() + WARNING_TIMEOUT);
                }
            }
            () = sleep_until(deadline) => {
                return Err(CliError::Usage(format!("Ingress {namespace}/{name} has no address: {cause}")));
            }
        }
    }
}

/// Returns an HTTP port and the addresses that serve it. The built-in controller lists a node's HTTP port first.
fn served_at(ingress: &Ingress) -> Option<(Vec<String>, i32)> {
    let entries = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.iter().flatten();
    let mut addresses = entries
        .filter_map(|entry| {
            let port = entry.ports.iter().flatten().next().map_or(80, |port| port.port);
            Some((entry.ip.clone().or_else(|| entry.hostname.clone())?, port))
        })
        .peekable();

    let port = addresses.peek()?.1;
    Some((addresses.filter(|(_, other)| *other == port).map(|(address, _)| address).collect(), port))
}
