//! A worker's requests and events to the runtime.

use std::{
    collections::HashMap,
    convert::Infallible,
    fmt,
    fs::File,
    io,
    net::IpAddr,
    os::fd::{AsFd, OwnedFd},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use cri::log::{Create, Storage};
use disk_quota::Inspector;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use runtime_ipc::{
    deferred_files::VolumeWriter,
    restricted::Connector,
    transport::{self, Frame, FrameReader, Limits, Sender, Socket, frame},
};
use runtime_wasm::{DeviceNode, Supervisor};
use rustix::{
    fs::OFlags,
    io::Errno,
    process::{Resource, getrlimit},
};
use tokio::sync::Notify;

use super::protocol::{Event, REQUEST_LIMITS, Request, Response, Service, Token};

/// A log stays open for up to this long after it was opened, so that a guest that logs in every request rarely needs the runtime.
const LOG_LINGER: Duration = Duration::from_secs(1);
/// Open logs take at most half of the descriptors that [`runtime_wasm`] withholds from guests.
const OPEN_LOGS_MAX: u64 = 2048;
const DESCRIPTORS_PER_LOG: u64 = 20;

type Received = (Response, Vec<OwnedFd>);

/// The connection to the runtime.
#[derive(Debug)]
pub struct Client {
    /// The lock keeps the frames of different threads apart.
    requests: Mutex<OwnedFd>,
    events: Sender,
    open_logs: Mutex<HashMap<Token, Arc<File>>>,
    open_logs_max: u64,
    has_open_logs: Notify,
}

impl Client {
    /// `requests` is a blocking socket.
    pub fn new(requests: OwnedFd, events: Sender) -> Self {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let open_logs_max = (descriptors / DESCRIPTORS_PER_LOG).min(OPEN_LOGS_MAX);
        Self {
            requests: Mutex::new(requests),
            events,
            open_logs: Mutex::default(),
            open_logs_max,
            has_open_logs: Notify::new(),
        }
    }

    pub fn send(&self, event: &Event) {
        self.send_with(event, Vec::new());
    }

    pub fn send_with(&self, event: &Event, fds: Vec<OwnedFd>) {
        // This fails only while the process exits.
        let _ = frame::encode_json(event).and_then(|frame| self.events.send(frame, fds));
    }

    /// Has a timer only while a log is open.
    pub async fn close_idle_logs(&self) -> Infallible {
        loop {
            self.has_open_logs.notified().await;
            tokio::time::sleep(LOG_LINGER).await;
            *self.open_logs.lock() = HashMap::new();
        }
    }

    /// Returns the socket on which the response arrives.
    fn submit(&self, request: &Request) -> io::Result<OwnedFd> {
        // A guest chooses the length of some names, and the runtime kills a worker that exceeds the limit.
        let frame = frame::encode_json(request)?;
        if frame.len() > REQUEST_LIMITS.bytes {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
        }

        let (ours, theirs) = transport::pair()?;
        transport::send_blocking(self.requests.lock().as_fd(), &frame, &[theirs.as_fd()])?;
        Ok(ours)
    }

    fn request_blocking(&self, request: &Request) -> io::Result<Received> {
        check(Frame::read_blocking(self.submit(request)?.as_fd())?)
    }

    async fn request(&self, request: Request) -> io::Result<Received> {
        let socket = Socket::register(self.submit(&request)?)?;
        let response = FrameReader::new(&socket, Limits::NONE).read().await?;
        check(response)
    }
}

fn check(response: Frame) -> io::Result<Received> {
    match response.into_json()? {
        (Response::Errno(errno), _) => Err(io::Error::from_raw_os_error(errno)),
        (Response::Error(message), _) => Err(io::Error::other(message)),
        received => Ok(received),
    }
}

/// The kernel drops a descriptor that would exceed the limit.
fn descriptor((_, mut fds): Received) -> io::Result<OwnedFd> {
    fds.pop().ok_or_else(|| Errno::MFILE.into())
}

fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the runtime")
}

impl Connector for Client {
    fn connect<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, io::Result<OwnedFd>> {
        async move { descriptor(self.request(Request::ConnectAgent(namespace.to_owned())).await?) }.boxed()
    }
}

/// The connection on behalf of one container.
pub struct ContainerClient {
    client: Arc<Client>,
    token: Token,
    id: Box<str>,
    has_dir: AtomicBool,
    pub is_redirected: AtomicBool,
}

impl ContainerClient {
    pub fn new(client: Arc<Client>, token: Token, id: &str) -> Self {
        Self { client, token, id: id.into(), has_dir: AtomicBool::new(false), is_redirected: AtomicBool::new(false) }
    }

    fn call(&self, service: Service) -> io::Result<Received> {
        self.client.request_blocking(&Request::Container(self.token, service))
    }

    fn number(&self, service: Service) -> io::Result<u64> {
        let (Response::Number(number), _) = self.call(service)? else { return Err(unexpected()) };
        Ok(number)
    }
}

impl fmt::Debug for ContainerClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "container {}", self.id)
    }
}

impl Supervisor for ContainerClient {
    fn create_dir(&self) -> io::Result<()> {
        if !self.has_dir.load(Ordering::Acquire) {
            self.call(Service::CreateDir)?;
            self.has_dir.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn inspect_device(&self, path: &Path) -> io::Result<DeviceNode> {
        let (response, _) = self.call(Service::InspectDevice(path.to_owned()))?;
        let Response::Device(node) = response else { return Err(unexpected()) };
        Ok(node)
    }

    fn open_device(&self, path: &Path, access: OFlags) -> io::Result<File> {
        let read = access != OFlags::WRONLY;
        let write = access != OFlags::RDONLY;
        descriptor(self.call(Service::OpenDevice { path: path.to_owned(), read, write })?).map(File::from)
    }

    fn lookup_on_node<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        let lookup = self.client.request(Request::Container(self.token, Service::Lookup(name.to_owned())));
        async move {
            let (Response::Ips(ips), _) = lookup.await? else { return Err(unexpected()) };
            Ok(ips)
        }
        .boxed()
    }

    fn redirects_port(&self) -> bool {
        self.is_redirected.load(Ordering::Relaxed)
    }

    fn close_port(&self) -> BoxFuture<'_, io::Result<()>> {
        async { self.client.request(Request::Container(self.token, Service::ClosePort)).await.map(drop) }.boxed()
    }

    fn port_closed(&self) {
        self.client.send(&Event::PortClosed(self.token));
    }

    fn exited(&self, exit: &runtime_wasm::Exit) {
        self.client.send(&Event::Exited(self.token, (&exit.status).into()));
    }
}

impl Storage for ContainerClient {
    fn open(&self, create: Create) -> io::Result<Arc<File>> {
        let cached = self.client.open_logs.lock().get(&self.token).cloned();
        if let Some(file) = cached.filter(|_| create != Create::Always) {
            return Ok(file);
        }

        let file = Arc::new(File::from(descriptor(self.call(Service::OpenLog(create))?)?));
        let mut open_logs = self.client.open_logs.lock();
        open_logs.remove(&self.token);
        if (open_logs.len() as u64) < self.client.open_logs_max {
            open_logs.insert(self.token, file.clone());
            self.client.has_open_logs.notify_one();
        }
        Ok(file)
    }

    fn rotate(&self) -> io::Result<()> {
        self.client.open_logs.lock().remove(&self.token);
        self.call(Service::RotateLog).map(drop)
    }

    fn remove_oldest(&self) -> io::Result<()> {
        self.call(Service::RemoveOldestLog).map(drop)
    }
}

impl Inspector for ContainerClient {
    fn device(&self, dir: &Path) -> io::Result<u64> {
        self.number(Service::DeviceOf(dir.to_owned()))
    }

    fn usage(&self, dir: &Path) -> io::Result<u64> {
        self.number(Service::UsageOf(dir.to_owned()))
    }
}

/// Requests the deferred volumes of a container.
#[derive(Debug)]
pub struct Volumes(pub Arc<ContainerClient>);

impl VolumeWriter for Volumes {
    fn write(&self) -> io::Result<()> {
        self.0.call(Service::WriteVolumes).map(drop)
    }
}
