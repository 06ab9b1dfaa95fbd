//! Executes a single HTTP, gRPC, TCP or exec probe.

use std::time::Duration;

use cri::v1;
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction, HTTPHeader},
    apimachinery::pkg::util::intstr::IntOrString,
};
use tokio::{net::TcpStream, time::timeout};

use super::{grpc, http, worker::ProbeConfig};
use crate::pod::traits::PodExt;

/// The default destination of a Pod's network probes.
#[derive(Debug, Clone)]
pub struct Target {
    /// The Pod IP.
    pub ip: String,
}

/// `Ok(Err(_))` is a failed probe. `Err(_)` means that the probe could not be run.
pub(super) type ProbeResult = Result<Result<(), String>, String>;

/// Executes probe and lifecycle hook handlers.
pub struct Prober {
    client: cri::Clients,
    http: http::Client,
    listen_port: fn(u16) -> u16,
}

impl Prober {
    /// Creates a prober. `client` runs exec probes, and `listen_port` maps a container port to the bound port.
    pub fn new(client: cri::Clients, listen_port: fn(u16) -> u16) -> Self {
        Self { client, http: http::Client::new(), listen_port }
    }

    pub(super) async fn probe(&self, config: &ProbeConfig) -> ProbeResult {
        let limit = config.probe.timeout_seconds.and_then(|value| u64::try_from(value).ok()).unwrap_or(1).max(1);
        let limit = Duration::from_secs(limit);
        let Some((container, _)) = config.pod.find_container(&config.container) else {
            return Err(format!("container {} is not in the pod", config.container));
        };
        if let Some(action) = &config.probe.http_get {
            self.http_get(action, &container, &config.target, limit).await
        } else if let Some(action) = &config.probe.tcp_socket {
            let port = resolve_port(&action.port, &container)?;
            let host = action.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&config.target.ip);
            Ok(self.connect(host, port, host == config.target.ip, limit).await)
        } else if let Some(action) = &config.probe.exec {
            self.exec(&config.container_id, action.command.clone().unwrap_or_default(), limit).await
        } else if let Some(action) = &config.probe.grpc {
            let port = resolve_port(&IntOrString::Int(action.port), &container)?;
            let address = (config.target.ip.as_str(), port);
            let service = action.service.clone().unwrap_or_default();
            Ok(grpc::check(address, (self.listen_port)(port), service, limit).await)
        } else {
            Err("missing probe handler".to_owned())
        }
    }

    /// Runs the `httpGet` action of a probe or lifecycle hook.
    pub async fn http_get(
        &self,
        action: &HTTPGetAction,
        container: &Container,
        target: &Target,
        limit: Duration,
    ) -> ProbeResult {
        let port = resolve_port(&action.port, container)?;
        let host = action.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.ip);
        let is_pod_ip = host == target.ip;
        let https = action.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
        let headers: &[HTTPHeader] = action.http_headers.as_deref().unwrap_or_default();
        let request = http::Get {
            host: host.to_owned(),
            port,
            real_port: if is_pod_ip { (self.listen_port)(port) } else { port },
            https,
            path: action.path.clone().unwrap_or_default(),
            headers: headers.iter().map(|header| (header.name.clone(), header.value.clone())).collect(),
        };
        Ok(self.http.get(request, limit).await)
    }

    async fn connect(&self, host: &str, port: u16, is_pod_ip: bool, limit: Duration) -> Result<(), String> {
        let real = if is_pod_ip { (self.listen_port)(port) } else { port };
        let address = http::join(host, port);
        match timeout(limit, TcpStream::connect((host, real))).await {
            Ok(Ok(_connection)) => Ok(()),
            Ok(Err(error)) => Err(format!("dial tcp {address}: {}", http::connect_error(&error))),
            Err(_elapsed) => Err(format!("dial tcp {address}: i/o timeout")),
        }
    }

    /// Runs a command in a container.
    pub async fn exec(&self, container_id: &str, command: Vec<String>, limit: Duration) -> ProbeResult {
        let seconds = i64::try_from(limit.as_secs()).unwrap_or(1);
        let timed_out = format!("command timed out: {:?} timed out after {seconds}s", command.join(" "));
        let request = v1::ExecSyncRequest { container_id: container_id.to_owned(), cmd: command, timeout: seconds };
        match timeout(limit, self.client.runtime.clone().exec_sync(request)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                if response.exit_code == 0 {
                    return Ok(Ok(()));
                }
                let output = [response.stdout, response.stderr].concat();
                let output = String::from_utf8_lossy(&output).trim().to_owned();
                let cause =
                    if output.is_empty() { format!("command exited with {}", response.exit_code) } else { output };
                Ok(Err(cause))
            }
            Ok(Err(status)) if status.code() != tonic::Code::DeadlineExceeded => Err(crate::rpc_error(&status)),
            Ok(Err(_)) | Err(_) => Ok(Err(timed_out)),
        }
    }
}

/// Resolves a numeric or named container port.
pub fn resolve_port(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            match named {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| format!("couldn't find port: {name}"))?,
            }
        }
    };
    u16::try_from(number).ok().filter(|number| *number > 0).ok_or_else(|| format!("invalid port number: {number}"))
}
