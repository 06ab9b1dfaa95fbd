//! Integration tests that drive the runtime over its sockets, like a kubelet and a service proxy. The Wasm guests come
//! from `wasm-examples` and are built by `scripts/guests.sh`. Linux containers use busybox and require root.

mod address_policy;
mod archives;
mod bad_input;
mod capabilities;
mod capacity;
mod cdi;
mod commands;
mod databases;
mod density;
mod devices;
mod entry_points;
mod extensions;
mod fairness;
mod http;
mod instance_pool;
mod kernel_datapath;
mod limits;
mod linking;
mod linux;
mod lists;
mod local_calls;
mod network;
mod outgoing_http;
mod pod_network;
mod request_isolation;
mod request_limits;
mod restart;
mod spin;
mod users;
mod wasi_p3;
mod workers;

use std::{
    collections::{BTreeMap, HashMap},
    io::{ErrorKind, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use component_base::{OsEntropy, SystemClock};
use cri::{
    Clients, labels,
    start_events::StartEvent,
    v1::{self, ContainerEventType, ContainerState},
};
use images::{Compiler, Registries, Registry};
use runtime_ipc::{
    handoff::hand_off,
    import::import_images,
    rpc::{CallError, Peer, SharedClient},
};
use runtime_wasm::PoolSize;
use test_support::{SharedCode, Slot, guest_file};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::{Config, NetworkConfig, Runtime};

/// The timeout for every wait. Nothing takes this long on a healthy host.
const DEADLINE: Duration = Duration::from_secs(30);

/// Adjusts the default config, on every start of a node's runtime.
type Configure = Arc<dyn Fn(Config) -> Config + Send + Sync>;

/// Returns a /24 of the host's loopback network that no concurrent test uses, in this process or another.
fn unique_cidr() -> String {
    const CIDRS_PER_PROCESS: u32 = 240;
    static SLOT: LazyLock<Slot> = LazyLock::new(|| Slot::claim("runtime-cidr"));
    static NODES: AtomicU32 = AtomicU32::new(0);

    // The PID varies the first CIDR, because a killed test leaves its bridge behind.
    let offset = (std::process::id() + NODES.fetch_add(1, Ordering::Relaxed)) % CIDRS_PER_PROCESS;
    let number = u32::from(SLOT.number) * CIDRS_PER_PROCESS + offset;
    format!("127.{}.{}.0/24", 112 + number / 256, number % 256)
}

/// A running runtime and a CRI client for it.
struct Node {
    dir: Arc<tempfile::TempDir>,
    cidr: String,
    config: Configure,
    cri: Clients,
    stop: CancellationToken,
    /// The tokio runtime that stands in for the runtime's process.
    process: Option<tokio::runtime::Runtime>,
    serving: tokio::task::JoinHandle<Result<(), crate::Error>>,
}

impl Node {
    async fn start() -> Self {
        Self::start_with(|config| config).await
    }

    async fn start_with(config: impl Fn(Config) -> Config + Send + Sync + 'static) -> Self {
        let dir = Arc::new(tempfile::tempdir().expect("a temporary directory"));
        Self::open(dir, unique_cidr(), Arc::new(config)).await
    }

    async fn open(dir: Arc<tempfile::TempDir>, cidr: String, adapt: Configure) -> Self {
        let root = dir.path().join("runtime");
        let config = adapt(default_config(&root, &cidr));

        let process =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
        let stop = CancellationToken::new();
        let (ready, is_ready) = tokio::sync::oneshot::channel();
        let serving = process.spawn({
            let stop = stop.clone();
            async move {
                let runtime = Runtime::open(config)?;
                let _ = ready.send(());
                runtime.serve(stop.cancelled_owned()).await
            }
        });
        if is_ready.await.is_err() {
            panic!("the runtime does not start: {:?}", serving.await);
        }

        let cri = cri::connect(root.join("cri.sock"));
        Self { dir, cidr, config: adapt, cri, stop, process: Some(process), serving }
    }

    /// Shuts the runtime down gracefully and starts it again.
    async fn restart(mut self) -> Self {
        self.stop.cancel();
        let served = tokio::time::timeout(DEADLINE, &mut self.serving).await.expect("no timeout");
        served.expect("no panic").expect("a clean shutdown");
        self.reopen().await
    }

    /// Simulates a crash, as far as that is possible in-process, and starts the runtime again.
    async fn crash(self) -> Self {
        self.serving.abort();
        self.reopen().await
    }

    async fn reopen(mut self) -> Self {
        let process = self.process.take().expect("taken here only");
        let shutdown = tokio::task::spawn_blocking(move || process.shutdown_timeout(DEADLINE));
        shutdown.await.expect("no panic");

        // A child forked by another test may briefly hold copies of the sockets, which a real exit would not leave
        // behind.
        for socket in ["runtime/cri.sock", "runtime/cri.ipc"].map(|name| self.path(name)) {
            until("the socket is closed", || async {
                let error = tokio::net::UnixStream::connect(&socket).await.err()?;
                matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound).then_some(())
            })
            .await;
        }
        Self::open(self.dir.clone(), self.cidr.clone(), self.config.clone()).await
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Imports the example guest `guest` and returns its image name.
    async fn image(&self, guest: &str) -> String {
        let file = guest_file(guest);
        let name = format!("test.local/{guest}:v1");
        let compiler = std::env::current_exe().expect("the test binary");
        let code = SharedCode::restore(&compiler, &file, &self.path("runtime/images"));
        self.import(&file, &name).await.expect("import succeeds");
        code.save();
        name
    }

    async fn import(&self, file: &Path, name: &str) -> Result<String, CallError> {
        let mut imported = import_images(&self.path("runtime/cri.sock"), file, Some(name)).await?;
        Ok(imported.pop().expect("one image").id)
    }

    fn sandbox_config(&self, name: &str) -> v1::PodSandboxConfig {
        v1::PodSandboxConfig {
            metadata: Some(v1::PodSandboxMetadata {
                name: name.to_owned(),
                uid: format!("uid-{name}"),
                namespace: "default".to_owned(),
                attempt: 0,
            }),
            log_directory: self.path("logs").join(name).to_string_lossy().into_owned(),
            labels: HashMap::from([(labels::POD_UID.to_owned(), format!("uid-{name}"))]),
            // Declare that the Pod has no Linux images.
            annotations: HashMap::from([
                (labels::POD_IMAGES.to_owned(), "[]".to_owned()),
                (cri::isolation::ANNOTATION.to_owned(), "shared".to_owned()),
            ]),
            ..Default::default()
        }
    }

    async fn set_pod_cidr(&self, list: &str) -> Result<(), Status> {
        let network_config = Some(v1::NetworkConfig { pod_cidr: list.to_owned() });
        let request = v1::UpdateRuntimeConfigRequest { runtime_config: Some(v1::RuntimeConfig { network_config }) };
        self.cri.runtime.clone().update_runtime_config(request).await.map(drop)
    }

    async fn run_sandbox(&self, config: v1::PodSandboxConfig) -> Result<String, Status> {
        let request = v1::RunPodSandboxRequest { config: Some(config), runtime_handler: String::new() };
        Ok(self.cri.runtime.clone().run_pod_sandbox(request).await?.into_inner().pod_sandbox_id)
    }

    /// Counts the sandboxes that have a directory.
    fn sandbox_dirs(&self) -> usize {
        let entries = std::fs::read_dir(self.path("runtime/sandboxes")).expect("a directory");
        entries.flatten().filter(|entry| entry.file_name() != "journal").count()
    }

    /// Runs a sandbox for the Pod `name` and returns its ID and IP.
    async fn sandbox(&self, name: &str) -> (String, IpAddr) {
        let id = self.run_sandbox(self.sandbox_config(name)).await.expect("a sandbox");
        let status = self.sandbox_status(&id).await.expect("a status");
        assert_eq!(status.state(), v1::PodSandboxState::SandboxReady);
        (id, status.network.expect("a network").ip.parse().expect("an address"))
    }

    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus, Status> {
        let request = v1::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let status = self.cri.runtime.clone().pod_sandbox_status(request).await?.into_inner().status;
        Ok(status.expect("the response has a status"))
    }

    async fn create(&self, sandbox: &str, config: v1::ContainerConfig) -> Result<String, Status> {
        let request = v1::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config: None,
        };
        Ok(self.cri.runtime.clone().create_container(request).await?.into_inner().container_id)
    }

    async fn start_container(&self, id: &str) -> Result<Vec<StartEvent>, Status> {
        let request = v1::StartContainerRequest { container_id: id.to_owned() };
        let response = self.cri.runtime.clone().start_container(request).await?;
        Ok(cri::start_events::decode(response.metadata()))
    }

    /// Creates and starts a container.
    async fn run(&self, sandbox: &str, config: v1::ContainerConfig) -> String {
        let id = self.create(sandbox, config).await.expect("creation succeeds");
        self.start_container(&id).await.expect("start succeeds");
        id
    }

    async fn stop(&self, id: &str, seconds: i64) {
        let request = v1::StopContainerRequest { container_id: id.to_owned(), timeout: seconds };
        self.cri.runtime.clone().stop_container(request).await.expect("stop succeeds");
    }

    async fn remove(&self, id: &str) {
        let request = v1::RemoveContainerRequest { container_id: id.to_owned() };
        self.cri.runtime.clone().remove_container(request).await.expect("removal succeeds");
    }

    async fn stop_sandbox(&self, id: &str) {
        let request = v1::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        self.cri.runtime.clone().stop_pod_sandbox(request).await.expect("stop succeeds");
    }

    async fn remove_sandbox(&self, id: &str) {
        let request = v1::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        self.cri.runtime.clone().remove_pod_sandbox(request).await.expect("removal succeeds");
    }

    async fn status(&self, id: &str) -> Result<v1::ContainerStatus, Status> {
        let request = v1::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        let status = self.cri.runtime.clone().container_status(request).await?.into_inner().status;
        Ok(status.expect("the response has a status"))
    }

    async fn events(&self) -> tonic::Streaming<v1::ContainerEventResponse> {
        let request = v1::GetEventsRequest {};
        self.cri.runtime.clone().get_container_events(request).await.expect("a stream").into_inner()
    }

    /// Waits until the container has exited.
    async fn wait_for_exit(&self, id: &str) -> v1::ContainerStatus {
        let mut events = self.events().await;
        loop {
            let status = self.status(id).await.expect("a status");
            if status.state() == ContainerState::ContainerExited {
                return status;
            }
            let event = tokio::time::timeout(DEADLINE, events.message()).await.expect("no timeout");
            event.expect("a stream").expect("a next event");
        }
    }

    /// Runs a container to completion.
    async fn run_to_completion(&self, sandbox: &str, config: v1::ContainerConfig) -> v1::ContainerStatus {
        let id = self.run(sandbox, config).await;
        self.wait_for_exit(&id).await
    }

    /// Returns the container's log as `STREAM text` lines.
    fn log(&self, status: &v1::ContainerStatus) -> Vec<String> {
        let text = std::fs::read_to_string(&status.log_path).expect("a log");
        let line = |line: &str| {
            let args: Vec<&str> = line.splitn(4, ' ').collect();
            format!("{} {}", args[1], args[3])
        };
        text.lines().map(line).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            process.shutdown_background();
        }
    }
}

fn default_config(root: &Path, cidr: &str) -> Config {
    Config {
        root: root.to_owned(),
        socket: root.join("cri.sock"),
        pod_cidr: Some(cidr.to_owned()),
        registries: Registries::default(),
        compiler: Compiler { backend: &wasm_compiler::Cranelift, child: None },
        shim_command: linux::shim_command(),
        worker_command: workers::command(workers::WORKER_ARG),
        cdi_dirs: vec![root.with_file_name("cdi")],
        container_open_files: None,
        network: NetworkConfig::Userspace,
        end_containers: false,
        resume_key: Default::default(),
        signature_keys: None,
        registry_idle_timeout: Some(Duration::from_millis(300)),
        pool: PoolSize::with_slots(400),
        disk_budget: Default::default(),
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
    }
}

/// Builds a container config for `image` with `args`.
fn container(name: &str, image: &str, args: &[&str]) -> v1::ContainerConfig {
    v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata { name: name.to_owned(), attempt: 0 }),
        image: Some(v1::ImageSpec { image: image.to_owned(), ..Default::default() }),
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        labels: HashMap::from([(labels::CONTAINER_NAME.to_owned(), name.to_owned())]),
        log_path: format!("{name}/0.log"),
        ..Default::default()
    }
}

fn with_resources(config: v1::ContainerConfig, resources: v1::LinuxContainerResources) -> v1::ContainerConfig {
    let linux = v1::LinuxContainerConfig { resources: Some(resources), security_context: None };
    v1::ContainerConfig { linux: Some(linux), ..config }
}

/// Sends an HTTP/1.1 GET. Returns `None` if the server is unreachable or does not respond.
async fn get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let stream = TcpStream::connect_timeout(&cni::dial_address(address), Duration::from_secs(5)).ok()?;
    get_on(stream, path).await
}

async fn get_on(mut stream: TcpStream, path: &str) -> Option<(u16, String)> {
    let request = format!("GET {path} HTTP/1.1\r\nhost: pod\r\nconnection: close\r\n\r\n");
    tokio::task::spawn_blocking(move || {
        stream.set_read_timeout(Some(DEADLINE)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    })
    .await
    .expect("no panic")
}

/// Polls `attempt` until it returns a value. For changes in other processes or threads that cannot be awaited.
async fn until<T, F: Future<Output = Option<T>>>(what: &str, attempt: impl Fn() -> F) -> T {
    let start_time = Instant::now();
    loop {
        if let Some(found) = attempt().await {
            return found;
        }
        assert!(start_time.elapsed() < DEADLINE, "{what}: not in {DEADLINE:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
