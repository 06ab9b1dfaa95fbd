//! The running program of a container, whatever runs it.

use std::{net::SocketAddr, time::Duration};

use cri::{streaming::Streams, v1};
use futures::{FutureExt, future::BoxFuture};
use runtime_oci::LinuxError;
use runtime_wasm::RuntimeError;
use tokio::sync::watch;
use tonic::Status;

use crate::{records::ExitRecord, refuse::check_resources, spec::limits};

/// One of the two.
#[derive(Debug)]
pub enum Guest {
    /// A WebAssembly instance.
    Wasm(runtime_wasm::Container),
    /// Processes.
    Linux(runtime_oci::Container),
}

/// What a guest uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Nanoseconds of a core since its start.
    pub cpu_ns: u64,
    /// Bytes of memory, with files that are cached.
    pub memory_bytes: u64,
    /// Bytes of memory that cannot be taken back at once.
    pub working_set_bytes: u64,
    /// Bytes of memory that are no file's.
    pub rss_bytes: u64,
    /// Page faults, and those that waited for a disk.
    pub page_faults: [u64; 2],
}

impl Guest {
    /// Starts it; a second start is an error.
    ///
    /// # Errors
    /// With why it does not run.
    pub async fn start(&self) -> Result<(), Status> {
        match self {
            Self::Wasm(guest) => guest.start().map_err(wasm_failed),
            Self::Linux(guest) => guest.start().await.map_err(linux_failed),
        }
    }

    /// Ends it within `grace`. Resolves when it has.
    pub async fn stop(&self, grace: Duration) {
        match self {
            Self::Wasm(guest) => guest.stop(grace).await,
            Self::Linux(guest) => {
                if let Err(error) = guest.stop(grace).await {
                    tracing::warn!(%error, "a container does not end");
                }
            }
        }
    }

    /// How it ended, once it has. `None` when nobody will know any more. Does not keep the guest.
    pub fn ended(&self) -> BoxFuture<'static, Option<ExitRecord>> {
        match self {
            Self::Wasm(guest) => {
                when_ended(guest.exited(), |exit| record(exit.code, exit.reason, exit.message, exit.at))
            }
            Self::Linux(guest) => when_ended(guest.exited(), ExitRecord::from),
        }
    }

    /// Whether it goes on when this process ends.
    pub fn outlives_us(&self) -> bool {
        matches!(self, Self::Linux(_))
    }

    /// What it uses.
    pub fn usage(&self) -> Usage {
        match self {
            Self::Wasm(guest) => {
                let runtime_wasm::Stats { cpu_ns, memory_bytes, .. } = guest.stats();
                let (working_set_bytes, rss_bytes) = (memory_bytes, memory_bytes);
                Usage { cpu_ns, memory_bytes, working_set_bytes, rss_bytes, page_faults: [0; 2] }
            }
            Self::Linux(guest) => {
                let usage = guest.usage();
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

    /// Request statistics, if this is an HTTP component.
    pub fn http_stats(&self) -> Option<runtime_wasm::HttpStats> {
        match self {
            Self::Wasm(guest) => guest.http_stats(),
            Self::Linux(_) => None,
        }
    }

    /// Changes what it may use, to `all`, of which `news` is new.
    ///
    /// # Errors
    /// With what the system does not take.
    pub fn update(&self, all: &v1::LinuxContainerResources, news: &v1::LinuxContainerResources) -> Result<(), Status> {
        match self {
            Self::Wasm(guest) => {
                check_resources(news).map_err(|refused| Status::failed_precondition(refused.to_string()))?;
                guest.update(limits(all));
            }
            Self::Linux(guest) => guest.update(news).map_err(linux_failed)?,
        }
        Ok(())
    }

    /// Goes on in a new log file.
    ///
    /// # Errors
    /// When it cannot be made.
    pub async fn reopen_log(&self, path: &str) -> Result<(), Status> {
        match self {
            Self::Wasm(guest) => {
                guest.reopen_log().map_err(|error| Status::internal(format!("reopen {path}: {error}")))
            }
            Self::Linux(guest) => guest.reopen_log().await.map_err(linux_failed),
        }
    }

    /// Where it serves HTTP, if it is a component that does.
    pub fn http_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Wasm(guest) => guest.http_address(),
            Self::Linux(_) => None,
        }
    }

    /// Serves a connection that somebody else accepted.
    ///
    /// # Errors
    /// With the reason when it is not served.
    pub fn serve_connection(&self, connection: std::net::TcpStream) -> Result<(), String> {
        match self {
            Self::Wasm(guest) => guest.serve_connection(connection),
            Self::Linux(_) => Err("a Linux container serves by itself".to_owned()),
        }
    }

    /// Runs a command beside it, to its end or for `limit`.
    ///
    /// # Errors
    /// When it cannot be run or takes too long.
    pub async fn exec(&self, command: Vec<String>, limit: Option<Duration>) -> Result<runtime_oci::Output, Status> {
        match self {
            Self::Wasm(_) => Err(no_programs()),
            Self::Linux(guest) => guest.exec(command, limit).await.map_err(linux_failed),
        }
    }

    /// Runs a command beside it that speaks with a client, to its end.
    ///
    /// # Errors
    /// When it cannot be run.
    pub async fn converse(&self, command: Vec<String>, in_terminal: bool, streams: Streams) -> Result<i32, Status> {
        match self {
            Self::Wasm(_) => Err(no_programs()),
            Self::Linux(guest) => guest.converse(command, in_terminal, streams).await.map_err(linux_failed),
        }
    }

    /// Connects a client with it, until it ends.
    ///
    /// # Errors
    /// When it does not run, or the client reads too slowly.
    pub async fn attach(&self, streams: Streams) -> Result<(), Status> {
        match self {
            Self::Wasm(guest) => guest.attach(streams).await.map_err(|slow| Status::aborted(slow.to_string())),
            Self::Linux(guest) => guest.attach(streams).await.map_err(linux_failed),
        }
    }
}

/// Why commands are not run beside a guest.
pub fn no_programs() -> Status {
    Status::unimplemented(
        "a WebAssembly container has no programs beside its own: exec and cp need one, such as a shell or tar",
    )
}

fn when_ended<E: Clone + Send + Sync + 'static>(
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

/// A WebAssembly guest's failure in gRPC's words.
pub fn wasm_failed(error: RuntimeError) -> Status {
    let message = error.to_string();
    match error {
        RuntimeError::Load(_) | RuntimeError::AlreadyStarted | RuntimeError::Listen { .. } => {
            Status::failed_precondition(message)
        }
        RuntimeError::Mount(_) => Status::invalid_argument(message),
        RuntimeError::NoSlot { .. } => Status::resource_exhausted(message),
        RuntimeError::Engine(_) | RuntimeError::Thread(_) | RuntimeError::Log { .. } => Status::internal(message),
    }
}

/// A Linux container's failure in gRPC's words.
pub fn linux_failed(error: LinuxError) -> Status {
    let message = error.to_string();
    match error {
        LinuxError::Impossible(_) | LinuxError::Refused(_) | LinuxError::NotRunning => {
            Status::failed_precondition(message)
        }
        LinuxError::Invalid(_) => Status::invalid_argument(message),
        LinuxError::Timeout { .. } => Status::deadline_exceeded(message),
        LinuxError::Start(_) | LinuxError::HelperGone | LinuxError::System { .. } => Status::internal(message),
    }
}
