//! A [`Host`] and a container spec for unit tests.

use std::{
    collections::{HashMap, VecDeque},
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use disk_quota::{DiskQuota, NodeDisks, SizeLimit};
use parking_lot::Mutex;
use runtime_ipc::restricted::DirectConnector;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::{
    Capabilities, ConfigError, ContainerContext, GuestData, Host, OutOfMemory, Reservation, SpinContext, ThreadMeter,
    Volume,
};

/// Builds a [`ContainerContext`] and its [`TestHost`].
pub(crate) struct TestContainer {
    pub(crate) host: Arc<TestHost>,
    pub(crate) namespace: String,
    pub(crate) workload: Option<&'static str>,
    pub(crate) annotations: HashMap<String, String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) service_env: runtime_ipc::service_env::ServiceEnv,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) has_linux_containers: bool,
    pub(crate) scratch_dir: PathBuf,
    guest_data: Arc<GuestData>,
    pub(crate) spin: Option<SpinContext>,
}

impl TestContainer {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        Self {
            namespace: "default".to_owned(),
            workload: Some("app"),
            annotations: HashMap::new(),
            env: Vec::new(),
            service_env: Default::default(),
            volumes: Vec::new(),
            has_linux_containers: false,
            scratch_dir: dir.path().join("scratch"),
            guest_data: Arc::new(GuestData::new(DirectConnector::shared(dir.path()))),
            spin: None,
            host: Arc::new(TestHost {
                dir,
                quota: NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new()),
                log: Mutex::default(),
                denied_ports: Mutex::default(),
                responses: Mutex::default(),
                requests: Mutex::default(),
                server: Mutex::default(),
                roots: Mutex::new(rustls::RootCertStore::empty()),
                memory_limit: AtomicUsize::new(usize::MAX),
                reserved: Arc::default(),
                checkpoints: Arc::default(),
                metered_threads: AtomicUsize::new(0),
            }),
        }
    }

    pub(crate) fn annotation(mut self, name: &str, value: &str) -> Self {
        self.annotations.insert(name.to_owned(), value.to_owned());
        self
    }

    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Mounts an empty volume at `path`.
    pub(crate) fn volume(mut self, path: &str, read_only: bool) -> Self {
        fs::create_dir_all(self.host.path(path)).expect("create volume");
        self.volumes.push(Volume { path: path.into(), read_only });
        self
    }

    /// Limits the size of all volumes.
    pub(crate) fn size_limit(mut self, bytes: u64) -> Self {
        let host = Arc::get_mut(&mut self.host).expect("no capability is configured yet");
        let limit = SizeLimit { bytes, dirs: vec![host.path("/")] };
        host.quota = NodeDisks::new(Default::default(), Vec::new()).quota(vec![limit]);
        self
    }

    pub(crate) fn spin(mut self, spin: SpinContext) -> Self {
        self.spin = Some(spin);
        self
    }

    pub(crate) fn dyn_host(&self) -> Arc<dyn Host> {
        self.host.clone()
    }

    pub(crate) fn context(&self) -> ContainerContext<'_> {
        ContainerContext {
            namespace: &self.namespace,
            pod_name: "pod",
            workload: self.workload,
            annotations: &self.annotations,
            env: &self.env,
            service_env: &self.service_env,
            volumes: &self.volumes,
            may_have_linux_containers: self.has_linux_containers,
            scratch_dir: &self.scratch_dir,
            guest_data: &self.guest_data,
            runtime_dir: self.host.dir.path(),
            spin: self.spin.as_ref(),
        }
    }

    /// Configures the capabilities of a component that imports `imports`.
    pub(crate) fn configure(&self, imports: &[&str]) -> Result<Capabilities, ConfigError> {
        let imports: Vec<String> = imports.iter().map(|&import| import.to_owned()).collect();
        Capabilities::configure(&imports, &self.context(), self.host.clone())
    }
}

/// An HTTP handler, which may block.
type HttpServer = dyn Fn(&http::Request<Bytes>) -> http::Response<Bytes> + Send + Sync;

/// Uses the test process's network, and a temporary directory as the container's file system.
pub(crate) struct TestHost {
    /// The calls of [`ThreadMeter::checkpoint`]. Each live meter holds a reference.
    pub(crate) checkpoints: Arc<AtomicUsize>,
    /// The calls of [`Host::meter_thread`], one for each hand-off to a blocking thread.
    pub(crate) metered_threads: AtomicUsize,
    dir: TempDir,
    quota: Arc<DiskQuota>,
    pub(crate) log: Mutex<Vec<String>>,
    /// The ports for which [`Host::allows_outbound`] is false.
    pub(crate) denied_ports: Mutex<Vec<u16>>,
    /// The statuses and bodies with which [`Host::fetch`] responds, in order.
    pub(crate) responses: Mutex<VecDeque<(u16, &'static str)>>,
    /// The arguments of [`Host::fetch`].
    pub(crate) requests: Mutex<Vec<http::Request<Bytes>>>,
    /// Responds to [`Host::fetch`] instead of `responses`.
    pub(crate) server: Mutex<Option<Arc<HttpServer>>>,
    /// The trusted CAs.
    pub(crate) roots: Mutex<rustls::RootCertStore>,
    memory_limit: AtomicUsize,
    reserved: Arc<AtomicUsize>,
}

impl TestHost {
    /// Returns the host path of a path in the container.
    pub(crate) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.dir.path().join("root").join(path.strip_prefix("/").unwrap_or(path))
    }

    pub(crate) fn trust(&self, ca_pem: &str) {
        let ca = CertificateDer::from_pem_slice(ca_pem.as_bytes()).expect("valid PEM");
        self.roots.lock().add(ca).expect("valid CA");
    }

    pub(crate) fn set_memory_limit(&self, bytes: usize) {
        self.memory_limit.store(bytes, Ordering::Relaxed);
    }

    /// Returns the total size of the live reservations.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }
}

struct TestMeter(Arc<AtomicUsize>);

impl ThreadMeter for TestMeter {
    fn checkpoint(&mut self, _is_cancelled: &dyn Fn() -> bool) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[async_trait]
impl Host for TestHost {
    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        TcpStream::connect((host, port)).await
    }

    async fn fetch(&self, request: http::Request<Bytes>, _: usize) -> io::Result<http::Response<Bytes>> {
        // The original body may hold a reservation.
        let request = request.map(|body| Bytes::copy_from_slice(&body));
        self.requests.lock().push(request.clone());
        let server = self.server.lock().clone();
        if let Some(server) = server {
            return tokio::task::spawn_blocking(move || server(&request)).await.map_err(io::Error::other);
        }

        let (status, body) = self.responses.lock().pop_front().ok_or(io::ErrorKind::ConnectionRefused)?;
        http::Response::builder().status(status).body(body.into()).map_err(io::Error::other)
    }

    fn allows_outbound(&self, _scheme: &str, _host: &str, port: u16) -> bool {
        !self.denied_ports.lock().contains(&port)
    }

    fn tls_config(&self, _host: &str) -> io::Result<rustls::ClientConfig> {
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("ring supports the default versions");
        Ok(builder.with_root_certificates(self.roots.lock().clone()).with_no_client_auth())
    }

    fn tls_verifier(&self, _host: &str) -> io::Result<Arc<dyn rustls::client::danger::ServerCertVerifier>> {
        let roots = Arc::new(self.roots.lock().clone());
        let provider = Arc::new(net_utils::tls::crypto_provider());
        let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        Ok(verifier.map_err(io::Error::other)?)
    }

    fn open_dir(&self, path: &Path) -> io::Result<OwnedFd> {
        Ok(fs::File::open(self.path(path))?.into())
    }

    fn create_container_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn disk_quota(&self) -> &Arc<DiskQuota> {
        &self.quota
    }

    fn log(&self, line: &str) {
        self.log.lock().push(line.to_owned());
    }

    fn meter_thread(&self) -> Box<dyn ThreadMeter> {
        self.metered_threads.fetch_add(1, Ordering::Relaxed);
        Box::new(TestMeter(self.checkpoints.clone()))
    }

    fn reserve(&self, bytes: usize) -> Result<Reservation, OutOfMemory> {
        let limit = self.memory_limit.load(Ordering::Relaxed);
        let add = |used: usize| used.checked_add(bytes).filter(|&total| total <= limit);
        match self.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(Box::new(Reserved { bytes, total: self.reserved.clone() })),
            Err(used) => Err(OutOfMemory::Limit { used: used as u64, requested: bytes as u64, limit: limit as u64 }),
        }
    }

    fn has_memory_limit(&self) -> bool {
        self.memory_limit.load(Ordering::Relaxed) < usize::MAX
    }

    fn now(&self) -> jiff::Timestamp {
        component_base::Clock::now(&component_base::SystemClock)
    }
}

struct Reserved {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
