//! A common interface to Wasm and Linux containers.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use cri::{start_events::StartEvent, v1};
use cri_streaming::Streams;
use runtime_oci::LinuxError;
use tonic::Status;

use crate::{records::ExitRecord, supervisor::WasmContainer, validation::check_resources};

/// The runtime-specific part of a container.
#[derive(Debug)]
pub enum Workload {
    /// A WebAssembly container, in a worker.
    Wasm(Arc<WasmContainer>),
    /// A Linux container.
    Linux(runtime_oci::Container),
}

/// The reason why the service proxy has to keep a connection that it offered.
#[derive(Debug, thiserror::Error)]
pub enum HandoffRejection {
    /// No running container has the address.
    #[error("no HTTP component serves at {0}")]
    NoComponent(SocketAddr),
    /// The component does not accept connections.
    #[error(transparent)]
    Wasm(#[from] io::Error),
}

impl Workload {
    /// Returns `None` for a Linux container.
    pub fn wasm(&self) -> Option<&Arc<WasmContainer>> {
        if let Self::Wasm(container) = self { Some(container) } else { None }
    }

    /// Starts the container and returns the Events to record for it. Starting it twice is an error.
    ///
    /// # Errors
    /// Fails if the container cannot be started.
    pub async fn start(&self) -> Result<Vec<StartEvent>, Status> {
        match self {
            Self::Wasm(container) => container.start(false).await,
            Self::Linux(container) => container.start().await.map(|()| Vec::new()).map_err(linux_status),
        }
    }

    /// Stops the container, killing it after `grace`. Returns its exit status, or `None` if it could not be stopped.
    pub async fn stop(&self, grace: Duration) -> Option<ExitRecord> {
        match self {
            Self::Wasm(container) => Some(container.stop(grace).await),
            Self::Linux(container) => {
                if let Err(error) = container.stop(grace).await {
                    tracing::warn!(%error, "failed to stop container");
                }
                container.exited().borrow().clone().map(ExitRecord::from)
            }
        }
    }

    /// Returns whether the container keeps running when the runtime exits.
    pub fn outlives_runtime(&self) -> bool {
        matches!(self, Self::Linux(_))
    }

    /// Updates the container's limits. `all` is the merged result and `changes` the requested update.
    ///
    /// # Errors
    /// Fails if a limit is unsupported or the kernel rejects it.
    pub async fn update(
        &self,
        all: &v1::LinuxContainerResources,
        changes: &v1::LinuxContainerResources,
    ) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => {
                check_resources(changes).map_err(|error| Status::failed_precondition(error.to_string()))?;
                container.update(all.clone()).await
            }
            Self::Linux(container) => container.update(changes).map_err(linux_status),
        }
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub async fn reopen_log(&self, path: &str) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => {
                let failed =
                    |status: Status| Status::internal(format!("failed to reopen {path}: {}", status.message()));
                container.reopen_log().await.map_err(failed)
            }
            Self::Linux(container) => container.reopen_log().await.map_err(linux_status),
        }
    }

    /// Returns whether the next runtime can continue the container, which it can if no instance outlives a request.
    pub fn is_resumable(&self) -> bool {
        self.wasm().is_some_and(|container| container.is_resumable())
    }

    /// Returns the addresses at which a Wasm container serves HTTP.
    pub fn http_addresses(&self) -> Vec<SocketAddr> {
        self.wasm().map(|container| container.http_addresses()).unwrap_or_default()
    }

    /// Runs a command in the container until it exits or `limit` expires.
    ///
    /// # Errors
    /// Fails if the command cannot be executed or times out.
    pub async fn exec(&self, command: Vec<String>, limit: Option<Duration>) -> Result<runtime_oci::Output, Status> {
        match self {
            Self::Wasm(container) => container.exec_sync(command, limit).await,
            Self::Linux(container) => container.exec(command, limit).await.map_err(linux_status),
        }
    }

    /// Runs a command connected to a client's streams and returns its exit code.
    ///
    /// # Errors
    /// Fails if the command cannot be executed.
    pub async fn exec_streaming(&self, command: Vec<String>, tty: bool, streams: Streams) -> Result<i32, Status> {
        match self {
            Self::Wasm(container) => container.exec(command, tty, streams).await,
            Self::Linux(container) => container.exec_streaming(command, tty, streams).await.map_err(linux_status),
        }
    }

    /// Attaches a client to the container until it exits.
    ///
    /// # Errors
    /// Fails if the container is not running or the client reads too slowly.
    pub async fn attach(&self, streams: Streams) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => container.attach(streams).await,
            Self::Linux(container) => container.attach(streams).await.map_err(linux_status),
        }
    }
}

impl From<runtime_oci::Exit> for ExitRecord {
    fn from(exit: runtime_oci::Exit) -> Self {
        let at = i64::try_from(exit.at.as_nanosecond()).unwrap_or(i64::MAX);
        Self { code: exit.code, reason: exit.reason.to_owned(), message: exit.message, at }
    }
}

/// Converts a Linux runtime error to a gRPC status.
pub fn linux_status(error: LinuxError) -> Status {
    let message = error.to_string();
    match error {
        LinuxError::Unavailable(_) | LinuxError::UnsupportedField(_) | LinuxError::NotRunning => {
            Status::failed_precondition(message)
        }
        LinuxError::Invalid(_) => Status::invalid_argument(message),
        LinuxError::Timeout { .. } => Status::deadline_exceeded(message),
        LinuxError::Start(_) | LinuxError::ShimExited | LinuxError::System { .. } => Status::internal(message),
    }
}
