//! Serves a worker's requests. Each is checked against a container that the worker runs.
//!
//! A worker can reopen a descriptor with any access, and leave a directory through `..`. So it gets only sockets, and the logs and
//! devices of its containers.

use std::{
    fs::File,
    io,
    net::IpAddr,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::Path,
    sync::Arc,
};

use component_base::blocking;
use cri::log::{Create, LocalStorage, Storage};
use disk_quota::{Inspector, LocalInspector};
use fs_utils::confined_dir::proc_fd_path;
use runtime_ipc::{
    storage_limits::StorageLimits,
    transport::{self, FrameReader, Socket, frame},
};
use runtime_wasm::DeviceNode;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    io::Errno,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{WasmContainer, connection::Worker, files::log_path};
use crate::{
    deferred_files::{log_limits, log_link},
    spec::size_limits,
    worker::protocol::{REQUEST_LIMITS, Request, Response, Service},
};

/// Further requests of a worker wait in its socket.
const REQUESTS_MAX: usize = 512;
/// The part of those that may wait for anything but the node's disk. Further ones fail with `EAGAIN`.
const SLOW_REQUESTS_MAX: usize = 256;
/// The threads that one worker's requests of each kind may occupy.
const THREADS_MAX: usize = 16;
/// Keeps a response within its socket's buffer.
const IPS_MAX: usize = 256;

type Outcome = io::Result<(Response, Option<OwnedFd>)>;

/// Bounds the resources that a worker's requests take in the runtime.
pub(super) struct Limits {
    requests: Arc<Semaphore>,
    slow_requests: Semaphore,
    /// For the requests that wait only for the node's disk, so that they never wait behind the others.
    disk_threads: Semaphore,
    other_threads: Semaphore,
}

impl Limits {
    pub fn new() -> Self {
        Self {
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            slow_requests: Semaphore::new(SLOW_REQUESTS_MAX),
            disk_threads: Semaphore::new(THREADS_MAX),
            other_threads: Semaphore::new(THREADS_MAX),
        }
    }

    pub fn is_waiting_for_disk(&self) -> bool {
        self.disk_threads.available_permits() < THREADS_MAX
    }
}

impl Worker {
    /// Runs until the socket fails or a request is malformed.
    pub async fn serve_requests(self: &Arc<Self>, socket: &Socket) -> io::Result<()> {
        let mut requests = FrameReader::new(socket, REQUEST_LIMITS);
        loop {
            let permit = self.limits.requests.clone().acquire_owned().await.map_err(io::Error::other)?;
            let (request, mut fds) = requests.read().await?.into_json()?;
            // The descriptor is missing if this process is at its limit. The worker then reads EOF.
            if let Some(response_socket) = fds.pop() {
                tokio::spawn(self.clone().respond(request, response_socket, permit));
            }
        }
    }

    async fn respond(self: Arc<Self>, request: Request, socket: OwnedFd, _permit: OwnedSemaphorePermit) {
        let is_slow = !matches!(
            request,
            Request::Container(
                _,
                Service::CreateDir | Service::OpenLog(_) | Service::RotateLog | Service::RemoveOldestLog
            )
        );
        let Ok(_slow_permit) = is_slow.then(|| self.limits.slow_requests.try_acquire()).transpose() else {
            return send(&socket, Err(Errno::AGAIN.into()));
        };

        match request {
            Request::ConnectAgent(namespace) => {
                let connection = self.connect_agent(namespace).await;
                send(&socket, connection.map(|connection| (Response::Done, Some(connection))));
            }
            Request::Container(token, service) => {
                let Some(container) = self.container(token) else { return send(&socket, Err(Errno::NOENT.into())) };
                let threads = if is_slow { &self.limits.other_threads } else { &self.limits.disk_threads };

                let _thread = threads.acquire().await;
                if is_slow && is_cancelled(&socket) {
                    return;
                }
                // Closing a terminal can block too.
                blocking::run(move || send(&socket, container.perform(service))).await;
            }
        }
    }
}

/// Returns whether the worker has closed its end of the response socket.
fn is_cancelled(socket: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::empty())], Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) == Ok(1)
}

fn send(socket: &OwnedFd, outcome: Outcome) {
    let (response, fd) = outcome.unwrap_or_else(|error| (error.into(), None));
    let fd = fd.as_ref().map(AsFd::as_fd);
    // The worker may have cancelled the request.
    let _ = frame::encode_json(&response).and_then(|frame| transport::send_now(socket.as_fd(), &frame, fd.as_slice()));
}

impl WasmContainer {
    fn perform(&self, service: Service) -> Outcome {
        let done = |()| (Response::Done, None);
        match service {
            Service::CreateDir => self.with_files(|files| self.create_dir(files)).map(done),
            Service::WriteVolumes => self.write_volumes().map(done),
            Service::OpenLog(create) => Ok((Response::Done, Some(self.open_log(create)?))),
            Service::RotateLog => self.with_files(|_| self.log_storage()?.rotate()).map(done),
            Service::RemoveOldestLog => self.with_files(|_| self.log_storage()?.remove_oldest()).map(done),
            Service::DeviceOf(dir) => Ok((Response::Number(LocalInspector.device(self.limited_dir(&dir)?)?), None)),
            Service::UsageOf(dir) => Ok((Response::Number(LocalInspector.usage(self.limited_dir(&dir)?)?), None)),
            Service::InspectDevice(path) => Ok((Response::Device(self.find_device(&path)?.1), None)),
            Service::OpenDevice { path, read, write } => {
                Ok((Response::Done, Some(self.open_device(&path, read, write)?)))
            }
            // The node's queries bypass the Pod's NetworkPolicies.
            Service::Lookup(_) if self.has_dns_servers() => Err(Errno::PERM.into()),
            Service::Lookup(name) => {
                let addresses = std::net::ToSocketAddrs::to_socket_addrs(&(name.as_str(), 0))?;
                let mut ips = Vec::from_iter(addresses.map(|address| address.ip()).take(IPS_MAX));
                ips.dedup();
                Ok((Response::Ips(ips), None))
            }
            Service::ClosePort => {
                self.close_port();
                Ok((Response::Done, None))
            }
        }
    }

    fn has_dns_servers(&self) -> bool {
        let dns = self.sandbox.config().dns_config;
        dns.is_some_and(|dns| dns.servers.iter().any(|server| server.parse::<IpAddr>().is_ok()))
    }

    fn log_storage(&self) -> io::Result<LocalStorage> {
        let status = self.record.status();
        Ok(LocalStorage {
            path: log_path(&status).ok_or(Errno::NOENT)?,
            limits: log_limits(&status.annotations).map_err(io::Error::other)?,
            clock: self.worker.context.config.clock.clone(),
        })
    }

    fn open_log(&self, create: Create) -> io::Result<OwnedFd> {
        let storage = self.log_storage()?;
        self.with_files(|files| {
            let file = storage.open(create)?;
            if !files.has_log_link {
                // A failure is retried when the file is next opened.
                let link = log_link(&self.record.status().annotations, &self.record.id);
                files.has_log_link = link.is_none_or(|link| link.create(&storage.path).is_ok());
            }
            file.as_fd().try_clone_to_owned()
        })
    }

    /// Returns `dir` if a storage limit of the container covers it.
    fn limited_dir<'a>(&self, dir: &'a Path) -> io::Result<&'a Path> {
        let status = self.record.status();
        let limits = StorageLimits::parse(&status.annotations).map_err(io::Error::other)?;
        let limits = size_limits(limits, &self.dir(), log_path(&status).as_deref());

        let is_limited = limits.iter().flat_map(|limit| &limit.dirs).any(|limited| limited == dir);
        if is_limited { Ok(dir) } else { Err(Errno::PERM.into()) }
    }

    /// Resolves the path again, so that a symlink follows a device that is plugged in again. Returns an `O_PATH` handle.
    fn find_device(&self, path: &Path) -> io::Result<(OwnedFd, DeviceNode)> {
        if !self.with_files(|files| Ok(files.devices.iter().any(|device| device == path)))? {
            return Err(Errno::PERM.into());
        }

        let handle = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
        let metadata = handle.metadata()?;
        let node = match metadata.file_type() {
            kind if kind.is_char_device() => DeviceNode::Character(metadata.rdev()),
            kind if kind.is_block_device() => DeviceNode::Block,
            _ => DeviceNode::Other,
        };
        Ok((handle.into(), node))
    }

    fn open_device(&self, path: &Path, read: bool, write: bool) -> io::Result<OwnedFd> {
        let (handle, DeviceNode::Character(_)) = self.find_device(path)? else { return Err(Errno::NODEV.into()) };
        let access = match (read, write) {
            (_, false) => OFlags::RDONLY,
            (false, true) => OFlags::WRONLY,
            (true, true) => OFlags::RDWR,
        };

        let flags = access | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(rustix::fs::open(proc_fd_path(&handle), flags, Mode::empty())?)
    }
}
