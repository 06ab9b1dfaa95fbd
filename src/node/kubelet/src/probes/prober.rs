//! Executes a single HTTP, gRPC, TCP or exec probe.

use std::{io, path::Path, time::Duration};

use cri::v1;
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction, Probe},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kubelet_base::rpc::RpcError;
use runtime_ipc::{
    protocol::{self, ProbeOutcome, ProbeResponse},
    rpc::{self, Peer, SharedClient},
};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{
    ProbeError, ProbeFailure,
    error::DialError,
    grpc,
    http::{self, HttpError, ProbeWarning},
};

/// The granularity of probe periods.
const TICK: Duration = Duration::from_millis(100);

/// The container that a probe or lifecycle hook addresses.
#[derive(Debug, Clone)]
pub struct Target {
    /// The container ID.
    pub container_id: String,
    /// The Pod IP, which is the default destination of network probes.
    pub ip: String,
    /// Whether to try the runtime's socket before TCP. It is cleared once the runtime has declined.
    pub in_runtime: bool,
}

impl Target {
    /// Returns a target that is always reached over the network.
    pub fn over_network(container_id: &str, ip: String) -> Self {
        Self { container_id: container_id.to_owned(), ip, in_runtime: false }
    }
}

/// `Ok(Err(_))` is a failed probe. `Err(_)` means that the probe could not be run.
pub(super) type ProbeResult = Result<Result<Option<ProbeWarning>, ProbeFailure>, ProbeError>;

/// Executes probe and lifecycle hook handlers.
pub struct Prober {
    client: cri::Clients,
    http: http::Client,
    socket: SharedClient,
    listen_port: fn(u16) -> u16,
    first_tick: Instant,
}

/// The runtime's socket, for one probe of one container.
pub(super) struct InRuntime<'a> {
    socket: &'a SharedClient,
    target: &'a mut Target,
    limit: Duration,
}

impl InRuntime<'_> {
    /// Sends an HTTP probe, or a TCP probe if `get` is `None`. Returns `None` if it must go over the network instead.
    pub(super) async fn send(&mut self, port: u16, get: Option<&http::Get<'_>>) -> Option<io::Result<ProbeResponse>> {
        if !self.target.in_runtime {
            return None;
        }

        let headers = get.into_iter().flat_map(http::Get::all_headers);
        let request = protocol::Probe {
            container_id: self.target.container_id.clone(),
            port: port.into(),
            timeout_ms: self.limit.as_secs() * 1_000,
            path: get.map(http::Get::target),
            headers: headers.map(|(name, value)| protocol::Header { name: name.to_owned(), value }).collect(),
        };
        let response = self.socket.call(request, Vec::new()).await.ok()?;

        match response.outcome() {
            ProbeOutcome::Completed => Some(Ok(response)),
            ProbeOutcome::Refused => Some(Err(io::ErrorKind::ConnectionRefused.into())),
            ProbeOutcome::Aborted => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            // The caller's own timeout started earlier, and reports it.
            ProbeOutcome::TimedOut => std::future::pending().await,
            ProbeOutcome::Unsupported => {
                self.target.in_runtime = false;
                None
            }
        }
    }
}

impl Prober {
    /// Creates a prober for the runtime at `cri_socket`. `listen_port` maps a container port to the bound port.
    pub fn new(client: cri::Clients, cri_socket: &Path, listen_port: fn(u16) -> u16) -> Self {
        let socket = SharedClient::new(Peer::Runtime, rpc::runtime_socket(cri_socket));
        Self { client, http: http::Client::new(), socket, listen_port, first_tick: Instant::now() }
    }

    /// Returns the first tick at or after `earliest`.
    pub(super) fn next_tick(&self, earliest: Instant) -> Instant {
        let past_tick = Duration::from_nanos_u128((earliest - self.first_tick).as_nanos() % TICK.as_nanos());
        if past_tick.is_zero() { earliest } else { earliest + (TICK - past_tick) }
    }

    pub(super) async fn probe(&self, probe: &Probe, container: &Container, target: &mut Target) -> ProbeResult {
        let limit = timeout_of(probe);

        // The less common handlers are boxed, because their futures are large.
        if let Some(action) = &probe.http_get {
            self.http_get(action, container, target, limit).await
        } else if let Some(action) = &probe.tcp_socket {
            let port = resolve_port(&action.port, container)?;
            Ok(self.connect(action.host.as_deref(), port, target, limit).await.map(|()| None).map_err(Into::into))
        } else if let Some(action) = &probe.exec {
            Box::pin(self.exec(&target.container_id, action.command.clone().unwrap_or_default(), limit)).await
        } else if let Some(action) = &probe.grpc {
            let port = resolve_port(&IntOrString::Int(action.port), container)?;
            let service = action.service.clone().unwrap_or_default();
            let check = grpc::check((target.ip.as_str(), port), (self.listen_port)(port), service, limit);
            Ok(Box::pin(check).await.map(|()| None).map_err(Into::into))
        } else {
            Err(ProbeError::NoHandler)
        }
    }

    /// Runs a probe with [`pod_annotations::STARTUP_REQUEST`]. Any status below 500 may be intended.
    pub(super) async fn request_root(&self, probe: &Probe, container: &Container, target: &mut Target) -> ProbeResult {
        let Some(tcp) = &probe.tcp_socket else { return self.probe(probe, container, target).await };
        let action = HTTPGetAction { host: tcp.host.clone(), port: tcp.port.clone(), ..HTTPGetAction::default() };
        match self.http_get(&action, container, target, timeout_of(probe)).await {
            Ok(Ok(_) | Err(ProbeFailure::Http(HttpError::Status(..500)))) => Ok(Ok(None)),
            result => result,
        }
    }

    /// Runs the `httpGet` action of a probe or lifecycle hook.
    pub async fn http_get(
        &self,
        action: &HTTPGetAction,
        container: &Container,
        target: &mut Target,
        limit: Duration,
    ) -> ProbeResult {
        let port = resolve_port(&action.port, container)?;
        let (host, real_port) = self.destination(action.host.as_deref(), port, target);
        let get = http::Get {
            host,
            port,
            real_port,
            https: action.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
            path: action.path.clone().unwrap_or_default(),
            headers: action.http_headers.as_deref().unwrap_or_default(),
        };

        let in_runtime =
            (get.host == target.ip && !get.https).then_some(InRuntime { socket: &self.socket, target, limit });
        Ok(self.http.get(get, in_runtime, limit).await.map_err(Into::into))
    }

    async fn connect(
        &self,
        host: Option<&str>,
        port: u16,
        target: &mut Target,
        limit: Duration,
    ) -> Result<(), DialError> {
        let (host, real_port) = self.destination(host, port, target);
        let in_runtime = (host == target.ip).then_some(InRuntime { socket: &self.socket, target, limit });
        let connecting = async {
            if let Some(mut in_runtime) = in_runtime
                && let Some(result) = in_runtime.send(port, None).await
            {
                return result.map(drop);
            }
            TcpStream::connect((host.as_str(), real_port)).await.map(drop)
        };

        let address = || http::join(&host, port);
        match timeout(limit, connecting).await {
            Ok(connected) => connected.map_err(|cause| DialError::Connect { address: address(), cause }),
            Err(_elapsed) => Err(DialError::Timeout { address: address() }),
        }
    }

    /// Returns the host of an action and the port to connect to.
    fn destination(&self, host: Option<&str>, port: u16, target: &Target) -> (String, u16) {
        let host = host.filter(|host| !host.is_empty()).unwrap_or(&target.ip);
        (host.to_owned(), if host == target.ip { (self.listen_port)(port) } else { port })
    }

    /// Runs a command in a container.
    pub async fn exec(&self, container_id: &str, command: Vec<String>, limit: Duration) -> ProbeResult {
        let seconds = i64::try_from(limit.as_secs()).unwrap_or(1);
        let timed_out = ProbeFailure::ExecTimeout { command: command.join(" "), seconds };
        let request = v1::ExecSyncRequest { container_id: container_id.to_owned(), cmd: command, timeout: seconds };
        match timeout(limit, self.client.runtime.clone().exec_sync(request)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                if response.exit_code == 0 {
                    return Ok(Ok(None));
                }
                let output = [response.stdout, response.stderr].concat();
                let output = String::from_utf8_lossy(&output).trim().to_owned();
                Ok(Err(ProbeFailure::ExecExit { code: response.exit_code, output }))
            }
            Ok(Err(status)) if status.code() != tonic::Code::DeadlineExceeded => Err(RpcError(status).into()),
            Ok(Err(_)) | Err(_) => Ok(Err(timed_out)),
        }
    }
}

/// Resolves a numeric or named container port.
pub fn resolve_port(port: &IntOrString, container: &Container) -> Result<u16, ProbeError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            match named {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| ProbeError::UnknownPort(name.clone()))?,
            }
        }
    };
    u16::try_from(number).ok().filter(|number| *number > 0).ok_or(ProbeError::InvalidPort(number))
}

fn timeout_of(probe: &Probe) -> Duration {
    Duration::from_secs(probe.timeout_seconds.and_then(|value| u64::try_from(value).ok()).unwrap_or(1).max(1))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::{Value, from_value, json};
    use tokio::net::TcpListener;

    use super::*;

    /// Responds like a container that serves port 80, and declines all other ports.
    async fn respond(request: protocol::Probe) -> ProbeResponse {
        let completed = |status, location: Option<&str>| ProbeResponse {
            status,
            location: location.map(str::to_owned),
            ..ProbeOutcome::Completed.into()
        };
        match (request.port, request.path.as_deref()) {
            (80, Some("/moved")) => completed(302, Some("/broken")),
            (80, Some("/away")) => ProbeResponse { body: b"go".to_vec(), ..completed(302, Some("http://other/")) },
            (80, Some("/broken")) => completed(500, None),
            (80, Some("/aborted")) => ProbeOutcome::Aborted.into(),
            (80, _) => completed(200, None),
            (81, _) => ProbeOutcome::Refused.into(),
            _ => ProbeOutcome::Unsupported.into(),
        }
    }

    #[tokio::test]
    async fn probes_use_the_runtime_socket_and_fall_back_to_tcp() {
        let dir = tempfile::tempdir().unwrap();
        let cri_socket = dir.path().join("cri.sock");
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (server, serving) = rpc::Server::bind(Peer::Runtime, &rpc::runtime_socket(&cri_socket)).unwrap();
        let received = requests.clone();
        runtime_ipc::probe::serve(&server, move |request: protocol::Probe| {
            received.lock().push(request.clone());
            respond(request)
        });
        tokio::spawn(serving);
        let prober = Prober::new(cri::connect(&cri_socket), &cri_socket, |port| port);

        let mut target = Target { container_id: "id".to_owned(), ip: "127.0.0.1".to_owned(), in_runtime: true };
        let mut check = async |mut probe: Value| {
            probe["timeoutSeconds"] = json!(60);
            prober
                .probe(&from_value(probe).unwrap(), &Container::default(), &mut target)
                .await
                .unwrap()
                .map_or_else(|failure| Some(failure.to_string()), |warning| warning.map(|warning| warning.to_string()))
        };

        let headers = json!([{"name": "user-agent", "value": "own"}]);
        assert_eq!(check(json!({"httpGet": {"port": 80, "httpHeaders": headers}})).await, None);
        let sent: Vec<_> = requests.lock()[0].headers.iter().map(|it| format!("{}: {}", it.name, it.value)).collect();
        assert_eq!(sent, ["Accept: */*", "Connection: close", "Host: 127.0.0.1:80", "user-agent: own"]);

        for (probe, message) in [
            (json!({"httpGet": {"port": 80, "path": "moved"}}), "HTTP probe failed with statuscode: 500"),
            (json!({"httpGet": {"port": 80, "path": "/aborted"}}), "Get \"http://127.0.0.1:80/aborted\": EOF"),
            (json!({"httpGet": {"port": 80, "path": "/away"}}), "Probe terminated redirects, Response body: go"),
            (json!({"tcpSocket": {"port": 81}}), "dial tcp 127.0.0.1:81: connect: connection refused"),
        ] {
            assert_eq!(check(probe).await.as_deref(), Some(message));
        }

        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        requests.lock().clear();
        for _ in 0..2 {
            assert_eq!(check(json!({"tcpSocket": {"port": open.local_addr().unwrap().port()}})).await, None);
        }
        assert_eq!(requests.lock().len(), 1, "the runtime is not asked again after it has declined");
    }

    #[tokio::test]
    async fn deadlines_are_rounded_up_to_a_tick() {
        let prober = Prober::new(cri::connect("unused"), Path::new("unused"), |port| port);
        let at = |milliseconds| prober.first_tick + Duration::from_millis(milliseconds);
        assert_eq!([1, 100, 10_101].map(|ms| prober.next_tick(at(ms))), [100, 100, 10_200].map(at));
    }
}
