//! Reads the settings of a Wasm container's HTTP server and client from its ports and its Pod's annotations.

use std::{collections::HashMap, net::SocketAddr, num::NonZeroU32, time::Duration};

use cri::{labels, v1};
use pod_annotations::{
    CONCURRENT_REQUESTS_PER_INSTANCE, DISCONNECT_GRACE_SECONDS, InvalidValue, LOCAL_CALLS, REQUEST_TIMEOUT_SECONDS,
    REQUESTS_PER_INSTANCE, TRUST_FORWARDED_PROTO,
};
use runtime_wasm::HttpOptions;
use serde::Deserialize;

/// The variable that sets the port in SpinKube's shim.
const SPIN_LISTEN_ADDRESS: &str = "SPIN_HTTP_LISTEN_ADDR";

/// The port of an HTTP component whose container declares none, as in `wasmtime serve`.
const PORT_DEFAULT: u16 = 8080;
/// The same for a Spin application, as in SpinKube.
const SPIN_PORT_DEFAULT: u16 = 80;
const CONCURRENT_REQUESTS_DEFAULT: NonZeroU32 = NonZeroU32::new(16).expect("not zero");
const REQUEST_TIMEOUT_SECONDS_DEFAULT: u32 = 60;
const DISCONNECT_GRACE_SECONDS_DEFAULT: u32 = 1;
/// No client waits for the handler of a message or timer, and applications move their long jobs there.
const HANDLER_TIMEOUT_SECONDS_DEFAULT: u32 = 900;

/// An invalid annotation or variable.
#[derive(Debug, thiserror::Error)]
pub enum HttpOptionsError {
    /// A Pod annotation has a value of the wrong type.
    #[error(transparent)]
    Value(#[from] InvalidValue),
    /// A Spin application is to listen on one IP only, or the address is malformed.
    #[error("{SPIN_LISTEN_ADDRESS}: {0:?} is not 0.0.0.0:PORT or [::]:PORT")]
    ListenAddress(String),
    /// The kubelet's list of the container's ports is malformed.
    #[error("annotation {key}: {0}", key = labels::CONTAINER_PORTS)]
    Ports(#[source] serde_json::Error),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Port {
    #[serde(default)]
    name: String,
    container_port: u16,
    #[serde(default)]
    protocol: String,
}

/// Returns the HTTP settings of a container in a Pod with `annotations`.
///
/// # Errors
/// Fails if an annotation is invalid.
pub fn http_options(
    config: &v1::ContainerConfig,
    annotations: &HashMap<String, String>,
    is_spin: bool,
) -> Result<HttpOptions, HttpOptionsError> {
    let seconds = REQUEST_TIMEOUT_SECONDS.get(annotations)?;
    let timeout =
        |default: u32| Some(Duration::from_secs(seconds.unwrap_or(default).into())).filter(|it| !it.is_zero());
    let grace_seconds = DISCONNECT_GRACE_SECONDS.get(annotations)?.unwrap_or(DISCONNECT_GRACE_SECONDS_DEFAULT);
    let spin_port = if is_spin { spin_port(config)? } else { None };

    Ok(HttpOptions {
        port: spin_port.or(declared_port(config)?).unwrap_or(if is_spin { SPIN_PORT_DEFAULT } else { PORT_DEFAULT }),
        requests_per_instance: REQUESTS_PER_INSTANCE.get(annotations)?.unwrap_or(NonZeroU32::MIN),
        concurrent_requests_per_instance: CONCURRENT_REQUESTS_PER_INSTANCE
            .get(annotations)?
            .unwrap_or(CONCURRENT_REQUESTS_DEFAULT),
        request_timeout: timeout(REQUEST_TIMEOUT_SECONDS_DEFAULT),
        handler_timeout: timeout(HANDLER_TIMEOUT_SECONDS_DEFAULT),
        disconnect_grace: Duration::from_secs(grace_seconds.into()),
        local_calls: LOCAL_CALLS.get(annotations)?.unwrap_or(true),
        trusts_forwarded_proto: TRUST_FORWARDED_PROTO.get(annotations)?,
    })
}

fn spin_port(config: &v1::ContainerConfig) -> Result<Option<u16>, HttpOptionsError> {
    let Some(variable) = config.envs.iter().rfind(|variable| variable.key == SPIN_LISTEN_ADDRESS) else {
        return Ok(None);
    };
    let address = variable.value.parse().ok().filter(|it: &SocketAddr| it.ip().is_unspecified() && it.port() != 0);
    address.map(|address| Some(address.port())).ok_or_else(|| HttpOptionsError::ListenAddress(variable.value.clone()))
}

/// Returns the container's port named `http`, or else its first TCP port.
fn declared_port(config: &v1::ContainerConfig) -> Result<Option<u16>, HttpOptionsError> {
    let Some(text) = config.annotations.get(labels::CONTAINER_PORTS) else { return Ok(None) };
    let ports: Vec<Port> = serde_json::from_str(text).map_err(HttpOptionsError::Ports)?;

    let mut tcp = ports.iter().filter(|port| port.protocol.is_empty() || port.protocol == "TCP");
    let named = tcp.clone().find(|port| port.name == "http");
    Ok(named.or_else(|| tcp.next()).map(|port| port.container_port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handlers_have_a_longer_timeout_than_requests_unless_the_pod_sets_one() {
        let timeouts = |seconds: Option<&str>| {
            let annotation = seconds.map(|seconds| (REQUEST_TIMEOUT_SECONDS.to_string(), seconds.to_owned()));
            let options = http_options(&Default::default(), &annotation.into_iter().collect(), false).expect("valid");
            [options.request_timeout, options.handler_timeout].map(|timeout| timeout.map(|it| it.as_secs()))
        };
        assert_eq!(timeouts(None), [Some(60), Some(900)]);
        assert_eq!(timeouts(Some("5")), [Some(5); 2]);
        assert_eq!(timeouts(Some("0")), [None; 2]);
    }

    #[test]
    fn http_port_is_named_port_or_first_tcp_port() {
        let port = |ports: Option<&str>| {
            let annotations = ports.map(|ports| (labels::CONTAINER_PORTS.to_owned(), ports.to_owned()));
            let config = v1::ContainerConfig { annotations: annotations.into_iter().collect(), ..Default::default() };
            http_options(&config, &HashMap::new(), false).map(|options| options.port).ok()
        };
        assert_eq!(port(None), Some(8080));
        assert_eq!(port(Some(r#"[{"containerPort":53,"protocol":"UDP"},{"containerPort":80}]"#)), Some(80));
        let named = r#"[{"containerPort":9000,"name":"metrics"},{"containerPort":80,"name":"http","protocol":"TCP"}]"#;
        assert_eq!(port(Some(named)), Some(80));
        assert_eq!(port(Some("nonsense")), None);
    }
}
