//! A common interface to Wasm and Linux containers.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use cri::{reason::Reason, start_events::StartEvent, v1};
use cri_streaming::Streams;
use futures::{FutureExt, future::BoxFuture};
use runtime_oci::LinuxError;
use runtime_wasm::{ExecError, ExecOutput, RuntimeError};
use tokio::sync::watch;
use tonic::Status;

use crate::{opaque::Opaque, records::ExitRecord, spec::limits, validation::check_resources};

/// The runtime-specific part of a container.
#[derive(Debug)]
pub enum Workload {
    /// A WebAssembly container.
    Wasm(Opaque<Arc<runtime_wasm::Container>>),
    /// A Linux container.
    Linux(runtime_oci::Container),
}

/// The CPU and memory usage of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cumulative CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// Memory usage in bytes, including the page cache.
    pub memory_bytes: u64,
    /// Memory that cannot be reclaimed immediately, in bytes.
    pub working_set_bytes: u64,
    /// Anonymous memory in bytes.
    pub rss_bytes: u64,
    /// Total and major page faults.
    pub page_faults: [u64; 2],
}

/// The reason why the service proxy has to keep a connection that it offered.
#[derive(Debug, thiserror::Error)]
pub enum HandoffRejection {
    /// No running container has the address.
    #[error("no HTTP component serves at {0}")]
    NoComponent(SocketAddr),
    /// Only Wasm containers share the runtime's process.
    #[error("connections cannot be handed off to a Linux container")]
    Linux,
    /// The component does not accept connections.
    #[error(transparent)]
    Wasm(io::Error),
}

impl Workload {
    /// Starts the container and returns the Events to record for it. Starting it twice is an error.
    ///
    /// # Errors
    /// Fails if the container cannot be started.
    pub async fn start(&self) -> Result<Vec<StartEvent>, Status> {
        match self {
            Self::Wasm(container) => container.start().map_err(wasm_status),
            Self::Linux(container) => container.start().await.map(|()| Vec::new()).map_err(linux_status),
        }
    }

    /// Continues a container that an earlier runtime has started.
    ///
    /// # Errors
    /// Fails if the container cannot be started.
    pub fn resume(&self) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => container.resume().map_err(wasm_status),
            // It has outlived that runtime.
            Self::Linux(_) => Ok(()),
        }
    }

    /// Stops the container, killing it after `grace`. Resolves once it has exited.
    pub async fn stop(&self, grace: Duration) {
        match self {
            Self::Wasm(container) => container.stop(grace).boxed().await,
            Self::Linux(container) => {
                if let Err(error) = container.stop(grace).await {
                    tracing::warn!(%error, "failed to stop container");
                }
            }
        }
    }

    /// Returns a future for the exit status, which yields `None` if the exit can no longer be observed. The future does
    /// not keep the workload alive.
    pub fn wait_for_exit(&self) -> BoxFuture<'static, Option<ExitRecord>> {
        match self {
            Self::Wasm(container) => wait_for_exit_record(container.exited(), |runtime_wasm::Exit { status, at }| {
                record(status.code, status.reason, status.message, at)
            }),
            Self::Linux(container) => wait_for_exit_record(container.exited(), ExitRecord::from),
        }
    }

    /// Returns whether the container keeps running when the runtime exits.
    pub fn outlives_runtime(&self) -> bool {
        matches!(self, Self::Linux(_))
    }

    /// Reads the container's resource usage.
    pub fn usage(&self) -> Usage {
        match self {
            Self::Wasm(container) => {
                let runtime_wasm::Stats { cpu_ns, memory_bytes: rss_bytes, code_bytes, .. } = container.stats();
                let memory_bytes = rss_bytes.saturating_add(code_bytes);
                Usage { cpu_ns, memory_bytes, working_set_bytes: memory_bytes, rss_bytes, page_faults: [0; 2] }
            }
            Self::Linux(container) => {
                let usage = container.usage();
                Usage {
                    cpu_ns: usage.cpu_ns,
                    memory_bytes: usage.memory_bytes,
                    working_set_bytes: usage.working_set_bytes,
                    rss_bytes: usage.anonymous_bytes,
                    page_faults: [usage.page_faults, usage.major_page_faults],
                }
            }
        }
    }

    /// Reads the cumulative CPU time in nanoseconds.
    pub fn cpu_ns(&self) -> u64 {
        match self {
            Self::Wasm(container) => container.cpu_ns(),
            Self::Linux(container) => container.usage().cpu_ns,
        }
    }

    /// Request statistics, if this is an HTTP component.
    pub fn http_stats(&self) -> Option<runtime_wasm::HttpStats> {
        match self {
            Self::Wasm(container) => container.http_stats(),
            Self::Linux(_) => None,
        }
    }

    /// Updates the container's limits. `all` is the merged result and `changes` the requested update.
    ///
    /// # Errors
    /// Fails if a limit is unsupported or the kernel rejects it.
    pub fn update(
        &self,
        all: &v1::LinuxContainerResources,
        changes: &v1::LinuxContainerResources,
    ) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => {
                check_resources(changes).map_err(|error| Status::failed_precondition(error.to_string()))?;
                container.update(limits(all));
            }
            Self::Linux(container) => container.update(changes).map_err(linux_status)?,
        }
        Ok(())
    }

    /// Reopens the log file after rotation.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub async fn reopen_log(&self, path: &str) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => {
                container.reopen_log().map_err(|error| Status::internal(format!("failed to reopen {path}: {error}")))
            }
            Self::Linux(container) => container.reopen_log().await.map_err(linux_status),
        }
    }

    /// Returns the health of a Wasm container that has reported any.
    pub fn health(&self) -> Option<tokio::sync::watch::Receiver<cri::health::Health>> {
        match self {
            Self::Wasm(container) => container.health(),
            Self::Linux(_) => None,
        }
    }

    /// Returns whether the next runtime can continue the container, which it can if no instance outlives a request.
    pub fn is_resumable(&self) -> bool {
        matches!(self, Self::Wasm(container) if container.is_resumable())
    }

    /// Returns the listen address if the container is a Wasm HTTP component.
    pub fn http_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Wasm(container) => container.http_address(),
            Self::Linux(_) => None,
        }
    }

    /// Serves a connection that the service proxy accepted.
    ///
    /// # Errors
    /// Fails if the container is not a running HTTP component.
    pub fn serve_connection(&self, connection: std::net::TcpStream) -> Result<(), HandoffRejection> {
        match self {
            Self::Wasm(container) => container.serve_connection(connection).map_err(HandoffRejection::Wasm),
            Self::Linux(_) => Err(HandoffRejection::Linux),
        }
    }

    /// Runs a command in the container until it exits or `limit` expires.
    ///
    /// # Errors
    /// Fails if the command cannot be executed or times out.
    pub async fn exec(&self, command: Vec<String>, limit: Option<Duration>) -> Result<runtime_oci::Output, Status> {
        match self {
            Self::Wasm(container) => {
                let ExecOutput { stdout, stderr, code } =
                    container.exec_sync(command, limit).boxed().await.map_err(exec_status)?;
                Ok(runtime_oci::Output { stdout, stderr, code })
            }
            Self::Linux(container) => container.exec(command, limit).await.map_err(linux_status),
        }
    }

    /// Runs a command connected to a client's streams and returns its exit code.
    ///
    /// # Errors
    /// Fails if the command cannot be executed.
    pub async fn exec_streaming(&self, command: Vec<String>, tty: bool, streams: Streams) -> Result<i32, Status> {
        match self {
            Self::Wasm(container) => container.exec(command, tty, streams).boxed().await.map_err(exec_status),
            Self::Linux(container) => container.exec_streaming(command, tty, streams).await.map_err(linux_status),
        }
    }

    /// Attaches a client to the container until it exits.
    ///
    /// # Errors
    /// Fails if the container is not running or the client reads too slowly.
    pub async fn attach(&self, streams: Streams) -> Result<(), Status> {
        match self {
            Self::Wasm(container) => {
                container.attach(streams).boxed().await.map_err(|error| Status::aborted(error.to_string()))
            }
            Self::Linux(container) => container.attach(streams).await.map_err(linux_status),
        }
    }
}

fn exec_status(error: ExecError) -> Status {
    let message = error.to_string();
    match error {
        ExecError::Lookup(_) | ExecError::Thread(_) => Status::internal(message),
        ExecError::TooManySessions => Status::resource_exhausted(message),
        ExecError::Timeout(_) => Status::deadline_exceeded(message),
    }
}

fn wait_for_exit_record<E: Clone + Send + Sync + 'static>(
    mut exited: watch::Receiver<Option<E>>,
    record: fn(E) -> ExitRecord,
) -> BoxFuture<'static, Option<ExitRecord>> {
    async move {
        let exit = exited.wait_for(Option::is_some).await.ok()?.clone();
        exit.map(record)
    }
    .boxed()
}

impl From<runtime_oci::Exit> for ExitRecord {
    fn from(exit: runtime_oci::Exit) -> Self {
        record(exit.code, exit.reason, exit.message, exit.at)
    }
}

fn record(code: i32, reason: &str, message: String, at: jiff::Timestamp) -> ExitRecord {
    ExitRecord { code, reason: reason.to_owned(), message, at: i64::try_from(at.as_nanosecond()).unwrap_or(i64::MAX) }
}

/// Converts a Wasm runtime error to a gRPC status.
pub fn wasm_status(error: RuntimeError) -> Status {
    let message = error.to_string();
    match error {
        _ if error.requires_volumes() => Reason::VolumesRequired.attach(Status::invalid_argument(message)),
        RuntimeError::Load(_) | RuntimeError::AlreadyStarted | RuntimeError::Listen(_) => {
            Status::failed_precondition(message)
        }
        RuntimeError::Mount(_)
        | RuntimeError::Device(_)
        | RuntimeError::Capability(_)
        | RuntimeError::SpinComponent { .. }
        | RuntimeError::SpinRuntimeConfig(_)
        | RuntimeError::Setting { .. }
        | RuntimeError::TriggerList(_)
        | RuntimeError::Trigger { .. }
        | RuntimeError::NoTrigger
        | RuntimeError::SpinSelection(_) => Status::invalid_argument(message),
        RuntimeError::NoSlot { .. } => Status::resource_exhausted(message),
        RuntimeError::Engine(_) | RuntimeError::Thread(_) | RuntimeError::Log { .. } | RuntimeError::Assets(_) => {
            Status::internal(message)
        }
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
