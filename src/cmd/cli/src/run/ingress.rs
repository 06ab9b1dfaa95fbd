//! Waits until an app's Ingress is served, and derives its URL.

use std::time::Duration;

use api_client::Reflector;
use futures::StreamExt;
use k8s_openapi::api::{core::v1::Event, networking::v1::Ingress};
use kube::{Api, Client, runtime::watcher::Config};
use tokio::time::{Instant, sleep_until};

use super::{RunError, Target};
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
    let ingresses = Api::<Ingress>::namespaced(client.clone(), namespace);
    let mut served = Reflector::new(ingresses, by_name, |ingress| served_at(&ingress)).into_applied();

    let by_object =
        Config::default().fields(&format!("involvedObject.kind=Ingress,involvedObject.name={name},type=Warning"));
    let events = Api::<Event>::namespaced(client.clone(), namespace);
    let mut warnings = Reflector::new(events, by_object, |event| event.message.clone()).into_applied();

    let mut deadline = Instant::now() + STATUS_TIMEOUT;
    let mut cause = "no node serves it; see --ingress in `coracle agent --help`".to_owned();
    loop {
        tokio::select! {
            Some((addresses, port)) = served.next() => {
                print_hint(&format!("{host} must resolve to {}", addresses.join(" or ")));
                return Ok(http_origin(host, port));
            }
            Some(message) = warnings.next() => {
                cause = message;
                deadline = deadline.min(Instant::now() + WARNING_TIMEOUT);
            }
            () = sleep_until(deadline) => {
                return Err(RunError::IngressNotServed { namespace: namespace.clone(), name: name.clone(), cause }.into());
            }
        }
    }
}

/// Returns the start of a URL, without the default port.
pub fn http_origin(host: &str, port: i32) -> String {
    if port == 80 { format!("http://{host}") } else { format!("http://{host}:{port}") }
}

/// Returns an HTTP port and the addresses that serve it. The built-in controller lists a node's HTTP port first.
pub fn served_at(ingress: &Ingress) -> Option<(Vec<String>, i32)> {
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
