//! Waits until an app's Ingress is served, and derives its URL.

use std::time::Duration;

use api_client::Reflector;
use futures::StreamExt;
use k8s_openapi::api::{
    core::v1::Event,
    networking::v1::{Ingress, IngressPortStatus},
};
use kube::runtime::watcher::Config;
use tokio::time::{Instant, sleep_until};

use crate::{AppClient, Error, Progress, Warning};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(90);
/// The remaining wait after a Warning Event, whose cause may already have been resolved. Also the wait for the Event
/// that explains a status.
const WARNING_TIMEOUT: Duration = Duration::from_secs(2);
/// The `error` of the HTTPS port while the built-in controller orders a certificate, and after it has failed to.
const CERTIFICATE_PENDING: &str = "coracle.dev/CertificatePending";
const CERTIFICATE_FAILED: &str = "coracle.dev/CertificateFailed";
/// The `error` of an HTTPS port that is served with a certificate of the local CA.
const LOCAL_CERTIFICATE: &str = "coracle.dev/LocalCertificate";

/// The addresses and ports in an Ingress's status.
#[derive(Debug, PartialEq, Eq)]
pub struct Served {
    /// Those with the same ports as the first.
    pub addresses: Vec<String>,
    http_port: i32,
    https: Https,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Https {
    Absent,
    Pending,
    Failed,
    Port(i32),
    LocalCa(i32),
}

/// Returns the URLs of `hosts`, one per line, once the Ingress has an address, and its automatic certificate has been
/// issued or has failed.
///
/// # Errors
/// Fails with the Ingress's latest Warning Event if it gets no address.
pub async fn urls(app: &AppClient, hosts: &[String]) -> Result<String, Error> {
    let AppClient { namespace, name, .. } = app;
    let host = hosts.join(", ");
    let by_name = Config::default().fields(&format!("metadata.name={name}"));
    let ingresses = app.api::<Ingress>();
    let mut statuses = Reflector::new(ingresses, by_name, |ingress| Served::of(&ingress)).into_applied();

    let by_object =
        Config::default().fields(&format!("involvedObject.kind=Ingress,involvedObject.name={name},type=Warning"));
    let events = app.api::<Event>();
    let mut warnings = Reflector::new(events, by_object, |event| event.message.clone()).into_applied();

    let mut deadline = Instant::now() + STATUS_TIMEOUT;
    let mut served: Option<Served> = None;
    let mut warning = None;
    loop {
        tokio::select! {
            Some(status) = statuses.next() => {
                if served.is_none() {
                    app.report(Progress::IngressServed { hosts: host.clone(), addresses: status.addresses.clone() });
                }
                match status.https {
                    Https::Absent | Https::Port(_) => return Ok(status.origins(hosts)),
                    Https::LocalCa(_) => {
                        app.report(Progress::LocalCertificate);
                        return Ok(status.origins(hosts));
                    }
                    https if served.as_ref().is_some_and(|served| served.https == https) => {}
                    Https::Pending => {
                        app.report(Progress::WaitingForCertificate(host.clone()));
                        deadline = Instant::now() + CERTIFICATE_TIMEOUT;
                    }
                    Https::Failed => deadline = Instant::now() + WARNING_TIMEOUT,
                }
                served = Some(status);
            }
            Some(message) = warnings.next() => {
                warning = Some(message);
                if served.is_none() {
                    deadline = deadline.min(Instant::now() + WARNING_TIMEOUT);
                }
            }
            () = sleep_until(deadline) => break,
        }
    }

    let Some(served) = served else {
        let cause = warning.unwrap_or_else(|| "no node serves it; see --ingress in `coracle agent --help`".to_owned());
        return Err(Error::IngressNotServed { namespace: namespace.clone(), name: name.clone(), cause });
    };
    let cause = warning.filter(|_| served.https == Https::Failed).unwrap_or_else(|| {
        format!("{host} has no certificate yet; see `kubectl describe ingress {name} -n {namespace}`")
    });
    app.report(Warning::NoCertificate(cause));
    Ok(served.origins(hosts))
}

impl Served {
    /// Returns `None` if the Ingress has no address.
    pub fn of(ingress: &Ingress) -> Option<Self> {
        let entries = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.iter().flatten();
        let mut addresses = entries
            .filter_map(|entry| {
                let address = entry.ip.clone().or_else(|| entry.hostname.clone())?;
                Some((address, classify(entry.ports.as_deref().unwrap_or_default())))
            })
            .peekable();

        let (http_port, https) = addresses.peek()?.1;
        let addresses = addresses.filter(|(_, ports)| *ports == (http_port, https)).map(|(address, _)| address);
        Some(Self { addresses: addresses.collect(), http_port, https })
    }

    /// Whether HTTPS is served.
    pub fn has_https(&self) -> bool {
        matches!(self.https, Https::Port(_) | Https::LocalCa(_))
    }

    /// Returns the start of a URL, with HTTPS if it is served.
    pub fn origin(&self, host: &str) -> String {
        match self.https {
            Https::Port(443) | Https::LocalCa(443) => format!("https://{host}"),
            Https::Port(port) | Https::LocalCa(port) => format!("https://{host}:{port}"),
            Https::Absent | Https::Pending | Https::Failed => self.http_origin(host),
        }
    }

    fn origins(&self, hosts: &[String]) -> String {
        Vec::from_iter(hosts.iter().map(|host| self.origin(host))).join("\n")
    }

    /// Returns the start of an `http://` URL.
    pub fn http_origin(&self, host: &str) -> String {
        if self.http_port == 80 { format!("http://{host}") } else { format!("http://{host}:{}", self.http_port) }
    }
}

/// The built-in controller lists a node's HTTP port first and its HTTPS port second, whatever their numbers.
fn classify(ports: &[IngressPortStatus]) -> (i32, Https) {
    let (http_port, https) = match ports {
        [] => (80, None),
        [https] if https.port == 443 || https.error.is_some() => (80, Some(https)),
        [http, rest @ ..] => (http.port, rest.first()),
    };
    let https = https.map_or(Https::Absent, |https| match https.error.as_deref() {
        None => Https::Port(https.port),
        Some(LOCAL_CERTIFICATE) => Https::LocalCa(https.port),
        Some(CERTIFICATE_PENDING) => Https::Pending,
        Some(CERTIFICATE_FAILED) => Https::Failed,
        Some(_) => Https::Absent,
    });
    (http_port, https)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn served(ports: Value) -> Served {
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ports": ports}]}});
        Served::of(&from_value(json!({"status": status})).unwrap()).unwrap()
    }

    fn port(number: u16, error: Option<&str>) -> Value {
        json!({"port": number, "protocol": "TCP", "error": error})
    }

    #[test]
    fn every_host_gets_a_url() {
        assert_eq!(served(json!(null)).origins(&["a".to_owned(), "b".to_owned()]), "http://a\nhttp://b");
    }

    #[test]
    fn url_uses_https_only_if_its_port_has_a_certificate() {
        for (ports, expected) in [
            (json!(null), "http://shop"),
            (json!([port(8000, None)]), "http://shop:8000"),
            (json!([port(443, None)]), "https://shop"),
            (json!([port(80, None), port(443, None)]), "https://shop"),
            (json!([port(9000, None), port(8443, None)]), "https://shop:8443"),
            (json!([port(80, None), port(443, Some(CERTIFICATE_PENDING))]), "http://shop"),
            (json!([port(80, None), port(8443, Some(LOCAL_CERTIFICATE))]), "https://shop:8443"),
            (json!([port(80, None), port(443, Some("example.com/Other"))]), "http://shop"),
        ] {
            assert_eq!(served(ports).origin("shop"), expected);
        }
    }
}
