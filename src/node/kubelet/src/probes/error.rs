//! The errors of probes and lifecycle hooks. They are worded as in Go, which is the form that users search for.

use std::io;

use kubelet_base::rpc::RpcError;

use super::{
    grpc::GrpcError,
    http::{HttpError, TransportError},
};

/// A handler that ran and failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeFailure {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Grpc(#[from] GrpcError),
    #[error(transparent)]
    Tcp(#[from] DialError),
    #[error("{}", describe_exit(*code, output))]
    ExecExit { code: i32, output: String },
    #[error("command timed out: {command:?} timed out after {seconds}s")]
    ExecTimeout { command: String, seconds: i64 },
}

impl ProbeFailure {
    /// Whether nothing listens on the port.
    pub fn is_refused(&self) -> bool {
        let (Self::Tcp(dial) | Self::Http(HttpError::Transport { source: TransportError::Dial(dial), .. })) = self
        else {
            return false;
        };
        matches!(dial, DialError::Connect { cause, .. } if cause.kind() == io::ErrorKind::ConnectionRefused)
    }
}

/// A handler that could not be run.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("container {0} is not in the pod")]
    NoContainer(String),
    #[error("missing probe handler")]
    NoHandler,
    #[error("couldn't find port: {0}")]
    UnknownPort(String),
    #[error("invalid port number: {0}")]
    InvalidPort(i32),
    #[error(transparent)]
    Exec(#[from] RpcError),
}

/// A failure to open a TCP connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("dial tcp {address}: {}", describe_connect(cause))]
    Connect { address: String, cause: io::Error },
    #[error("dial tcp {address}: i/o timeout")]
    Timeout { address: String },
}

fn describe_exit(code: i32, output: &str) -> String {
    if output.is_empty() { format!("command exited with {code}") } else { output.to_owned() }
}

fn describe_connect(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connect: connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "connect: connection timed out".to_owned(),
        _ => error.to_string(),
    }
}
