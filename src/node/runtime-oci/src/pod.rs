//! The runtime's handle to a Pod with Linux containers: its directory, its cgroup and the connection to its shim.

use std::{
    fs,
    io::{self, Read},
    net::IpAddr,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use cni::Namespace;
use cri::{
    log::rotation::Limits,
    namespaces::pid_target,
    v1::{self, NamespaceMode},
};
use fs_utils::untrusted;
use net_utils::seqpacket;
use parking_lot::Mutex;

use crate::{
    cdi::ContainerEdits,
    cgroup::pod::PodCgroups,
    connection::Connection,
    container::Container,
    error::{InvalidRequest, LinuxError, syscall_error},
    message::{ExitStatus, Hello, PID_NAMESPACE_LINK, SOCKET, Settings, ShimMessage, StdioConfig, decode, encode},
    mount_fixups::{self, MountFixups},
    mount_points, mounts, pod_files,
    service::RuntimeInner,
    spec::{self, Image, process::stop_signal},
    staged_mounts::StagedMounts,
    validation,
};

/// The subdirectory for files that all containers of a Pod share, next to the containers' own directories.
pub const SHARED_DIR: &str = "pod";
/// A new shim sends `Hello` within milliseconds, or a few hundred on a busy node.
const HELLO_TIMEOUT: Duration = Duration::from_secs(20);
/// A shim left by an earlier runtime is already running, so it responds quickly.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The OOM score of runtime processes. When the Pod runs out of memory, a container is killed, not the shim.
const SHIM_OOM_SCORE: &str = "-998";
/// The shim waits half this long for its containers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The inputs for creating a container.
#[derive(Debug)]
pub struct ContainerSpec<'a> {
    /// The container ID, which is also the name of its directory within the Pod's.
    pub id: &'a str,
    /// The mounted, writable root file system.
    pub root: &'a Path,
    /// The image's defaults.
    pub image: &'a Image,
    /// The CRI container config.
    pub config: &'a v1::ContainerConfig,
    /// The edits of the container's CDI devices. Their variables and bind mounts must be in `config` already.
    pub edits: &'a ContainerEdits,
    /// The path of the log file. Output is discarded if there is none.
    pub log_path: Option<PathBuf>,
    /// Set if the shim rotates the log, which requires [`Pod::limits_logs`].
    pub log_limits: Option<Limits>,
}

/// A Pod sandbox's Linux containers and what they share.
#[derive(Debug)]
pub struct Pod {
    pub(crate) shared: Arc<RuntimeInner>,
    id: String,
    dir: PathBuf,
    config: v1::PodSandboxConfig,
    is_task: bool,
    shim: tokio::sync::Mutex<Option<Arc<Connection>>>,
    /// The containers that were running when the runtime reconnected to an existing shim.
    adoptable: Mutex<Vec<String>>,
    /// False while the Pod has the shim of an older version, which does not rotate logs.
    limits_logs: AtomicBool,
    /// The Pod's network namespace and IP. `None` means the host network.
    network: Mutex<Option<(Arc<Namespace>, IpAddr)>>,
    /// The Pod-level resource limits.
    resources: Mutex<Option<v1::LinuxContainerResources>>,
}

impl Pod {
    pub(crate) fn new(shared: Arc<RuntimeInner>, id: &str, dir: PathBuf, config: &v1::PodSandboxConfig) -> Self {
        let resources = config.linux.as_ref().and_then(|linux| linux.resources.clone());
        let is_task = matches!(pod_annotations::TASK.get(&config.annotations), Ok(Some(true)));
        let config = v1::PodSandboxConfig {
            metadata: config.metadata.clone(),
            linux: config.linux.clone(),
            dns_config: config.dns_config.clone(),
            hostname: config.hostname.clone(),
            ..Default::default()
        };

        Self {
            shared,
            id: id.to_owned(),
            dir,
            config,
            is_task,
            shim: Default::default(),
            adoptable: Mutex::default(),
            limits_logs: AtomicBool::new(true),
            network: Mutex::default(),
            resources: Mutex::new(resources),
        }
    }

    /// Sets the network namespace and Pod IP for containers created from now on.
    pub fn set_network(&self, network: Arc<Namespace>, address: IpAddr) {
        *self.network.lock() = Some((network, address));
    }

    /// Returns whether containers that are created now get their [`ContainerSpec::log_limits`].
    pub fn limits_logs(&self) -> bool {
        self.limits_logs.load(Ordering::Relaxed)
    }

    /// Updates the Pod-level limits. Zero fields are left unchanged. Blocks on cgroup writes.
    ///
    /// # Errors
    /// Fails if the kernel rejects a limit.
    pub fn update(&self, update: &v1::LinuxContainerResources) -> Result<(), LinuxError> {
        let mut resources = self.resources.lock();
        // Until the first Linux container is created there is no cgroup to update.
        if let Ok(cgroups) = self.cgroups()
            && cgroups.pod.exists()
        {
            cgroups.limit(update).map_err(InvalidRequest::Limit)?;
        }

        let all = resources.get_or_insert_default();
        for (old, new) in [
            (&mut all.cpu_shares, update.cpu_shares),
            (&mut all.cpu_period, update.cpu_period),
            (&mut all.cpu_quota, update.cpu_quota),
            (&mut all.memory_limit_in_bytes, update.memory_limit_in_bytes),
        ] {
            *old = if new == 0 { *old } else { new };
        }
        Ok(())
    }

    /// Validates a container config, as far as that is possible without its root file system.
    ///
    /// # Errors
    /// Fails if the config is unsupported or this node cannot run Linux containers.
    pub fn check(&self, config: &v1::ContainerConfig) -> Result<(), LinuxError> {
        validation::check_pod(&self.config)?;
        validation::check_container(config, validation::user_range(&self.config)?.as_ref())?;
        self.shared.host()?;
        check_mount_propagation(&config.mounts)
    }

    /// Validates a container and writes its OCI bundle, without starting it. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails like [`Pod::check`], or if the image lacks the requested user or a command.
    pub fn create(self: &Arc<Self>, container: &ContainerSpec<'_>) -> Result<Container, LinuxError> {
        self.check(container.config)?;
        let host = self.shared.host()?;
        let dns = self.config.dns_config.clone().unwrap_or_default();
        let address = self.network.lock().as_ref().map(|(_, address)| *address);
        let host_name = self.host_name().unwrap_or(&host.name);
        let users = validation::user_range(&self.config)?;
        let mut pod_files = pod_files::prepare(&self.shared_dir()?, &dns, host_name, address, self.host_ipc())
            .map_err(syscall_error("prepare the Pod's files"))?;
        let cgroup = self.cgroups()?.pod.child(container.id);
        let dir = self.dir.join(container.id);
        let mut config = container.config.clone();
        let mut staged = StagedMounts::default();
        for mount in &mut config.mounts {
            let name = Path::new(&mount.host_path);
            let id_mapped = !mount.uid_mappings.is_empty();
            let source =
                if users.is_some() { staged.stage(name, id_mapped, &dir) } else { staged.stage_subpath(name, &dir) };
            mount.host_path = source.map_err(syscall_error("open a volume subPath"))?.to_string_lossy().into_owned();
        }

        let is_file = |(_, file): &&(&'static str, PathBuf)| file.is_file();
        let files: Vec<_> = pod_files.iter().filter(is_file).map(|(destination, _)| *destination).collect();
        if users.is_some() {
            for (_, file) in &mut pod_files {
                *file = staged.stage(file, true, &dir).map_err(syscall_error("stage the Pod's files"))?;
            }
        }

        let (oci_spec, user) = spec::oci_spec(&spec::SpecInputs {
            config: &config,
            volumes: &container.config.mounts,
            edits: container.edits,
            image: container.image,
            root: container.root,
            cgroup: &cgroup,
            pod_files: &pod_files,
            processes: &self.dir.join(PID_NAMESPACE_LINK),
            host_name,
            capabilities: host.capabilities,
            bounds: host.bounds,
            users: users.as_ref(),
        })
        .map_err(InvalidRequest::Spec)?;
        let working_dir = oci_spec["process"]["cwd"].as_str().unwrap_or("/");
        mount_points::create(container.root, Path::new(working_dir), &files, users.as_ref().map(|users| users.start))?;

        let write = |name: &str, text: &[u8]| fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join(name), text));
        let text = serde_json::to_vec(&oci_spec).expect("JSON encodes");
        write("config.json", &text).map_err(syscall_error("write the container's OCI spec"))?;
        if users.is_some() {
            // The Pod's root must be able to traverse it. The parent directories keep other users out.
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))
                .map_err(syscall_error("chmod the container's directory"))?;
        }

        if !staged.is_empty() {
            let text = serde_json::to_vec(&staged).expect("serialization is infallible");
            write(StagedMounts::FILE, &text).map_err(syscall_error("write the container's staged mounts"))?;
        }

        if let Some(fixups) = MountFixups::for_mounts(&config.mounts) {
            let text = serde_json::to_vec(&fixups).expect("serialization is infallible");
            write(mount_fixups::FILE, &text).map_err(syscall_error("write the container's mount fixups"))?;
        }

        let stop_signal = stop_signal(&container.image.stop_signal);
        let v1::ContainerConfig { stdin, stdin_once: once, tty: terminal, .. } = *container.config;
        let stdio_config = StdioConfig { stdin, once, terminal, awaits_client: self.is_task && stdin };
        if stdin {
            write(StdioConfig::FILE, &encode(&stdio_config))
                .map_err(syscall_error("write the container's stdio settings"))?;
        }

        let handle =
            Container::new(self.clone(), container.id, cgroup, container.log_path.clone(), stop_signal, stdio_config);
        Ok(handle
            .with_user(&user)
            .with_log_limits(container.log_limits)
            .with_pid_target(pid_target(container.config).map(str::to_owned)))
    }

    /// Reconnects to the shim of an earlier runtime and waits for its `Hello`. Call this before [adopting](Pod::adopt)
    /// containers. Returns the Pod's network namespace, unless it uses the host network.
    pub fn reconnect(&self) -> Option<Namespace> {
        let mut shim = self.shim.try_lock().ok()?;
        let socket = seqpacket::connect(&self.dir, SOCKET).ok()?;
        let (socket, hello) = wait_for_hello(socket, RECONNECT_TIMEOUT).ok()?;
        *shim = Some(Connection::new(socket).ok()?);
        *self.adoptable.lock() = hello.containers;
        self.limits_logs.store(hello.limits_logs, Ordering::Relaxed);
        if self.host_network() { None } else { Namespace::of_process(hello.pid).ok() }
    }

    /// Returns whether [`Pod::reconnect`] has found a shim. The Pod's namespaces and `/dev/shm` do not outlive it.
    pub fn has_shim(&self) -> bool {
        self.shim.try_lock().is_ok_and(|shim| shim.is_some())
    }

    /// Adopts a container that an earlier runtime started, if it is still running.
    ///
    /// # Errors
    /// Returns the container's exit status if it has exited, or `None` if the exit was not observed. Leftover processes
    /// are killed in both cases.
    pub fn adopt(self: &Arc<Self>, id: &str) -> Result<Container, Option<crate::Exit>> {
        let cgroup = self.cgroups().map(|cgroups| cgroups.pod.child(id)).map_err(|_| None)?;
        if let Ok(shim) = self.shim.try_lock()
            && let Some(shim) = shim.as_ref()
            && self.adoptable.lock().iter().any(|adoptable| adoptable == id)
        {
            let container = Container::new(self.clone(), id, cgroup, None, 0, StdioConfig::load(&self.dir.join(id)));
            container.adopt(shim.clone());
            return Ok(container);
        }

        let last_status = exit_status(&self.dir.join(id));
        if let Err(error) = cgroup.remove() {
            tracing::warn!(%error, container = id, "failed to remove container cgroup");
        }
        Err(last_status.map(crate::Exit::from))
    }

    /// Returns the connection to the Pod's shim, if one is alive.
    pub(crate) async fn live_shim(&self) -> Option<Arc<Connection>> {
        self.shim.lock().await.clone().filter(|shim| !shim.is_closed())
    }

    /// Returns the connection to the Pod's shim, starting a shim if needed.
    pub(crate) async fn ensure_shim(&self) -> Result<Arc<Connection>, LinuxError> {
        let mut shim = self.shim.lock().await;
        if let Some(connection) = shim.as_ref().filter(|shim| !shim.is_closed()) {
            return Ok(connection.clone());
        }

        let cgroups = self.cgroups()?;
        // If the Pod had a shim before, its limits are already set and may have been updated since.
        if !cgroups.shim().exists() {
            // The lock makes a concurrent update come either before the cgroup exists or after it has these limits.
            let resources = self.resources.lock();
            cgroups.pod.create_with_controllers().map_err(LinuxError::cgroups_unavailable)?;
            if let Some(resources) = resources.as_ref() {
                cgroups.limit(resources).map_err(LinuxError::cgroups_unavailable)?;
            }
        }

        let settings = Settings {
            dir: self.dir.clone(),
            shim_cgroup: cgroups.shim(),
            cgroup: cgroups.pod,
            shared_processes: self.namespaces().is_some_and(|options| options.pid() == NamespaceMode::Pod),
            users: validation::user_range(&self.config)?,
            host_ipc: self.host_ipc(),
            host_name: self.host_name().map(str::to_owned),
            sysctls: self.config.linux.iter().flat_map(|linux| linux.sysctls.clone()).collect(),
        };

        self.shared_dir()?;
        let listener = seqpacket::listen(&self.dir, SOCKET).map_err(syscall_error("open the shim socket"))?;
        let network = self.network.lock().as_ref().map(|(network, _)| network.clone());
        let RuntimeInner { config, shims, .. } = &*self.shared;
        let network = network.as_ref().map(|network| network.as_fd());
        let spawned = shims.spawn((config, self.shared.host()?), &settings, listener, network);
        spawned.map_err(syscall_error("start the Pod's shim"))?;

        let socket = seqpacket::connect(&self.dir, SOCKET).map_err(syscall_error("connect to the Pod's shim"))?;
        let hello = tokio::task::spawn_blocking(move || wait_for_hello(socket, HELLO_TIMEOUT));
        let (socket, hello) = hello
            .await
            .map_err(syscall_error("wait for the Pod's shim"))?
            .map_err(syscall_error("get a response from the Pod's shim (see the runtime's log)"))?;

        // Best effort: lowering the score needs CAP_SYS_RESOURCE.
        let _ = fs::write(format!("/proc/{}/oom_score_adj", hello.pid), SHIM_OOM_SCORE);
        self.limits_logs.store(hello.limits_logs, Ordering::Relaxed);
        let connection = Connection::new(socket).map_err(syscall_error("register the shim socket"))?;
        *shim = Some(connection.clone());
        Ok(connection)
    }

    /// Kills the children of a dead shim, unless another shim has replaced it.
    pub(crate) async fn clean_up_dead_shim(&self, dead: &Arc<Connection>) {
        let mut shim = self.shim.lock().await;
        if let Some(_last) = shim.take_if(|shim| Arc::ptr_eq(shim, dead))
            && let Ok(cgroups) = self.cgroups()
        {
            cgroups.shim().kill();
        }
    }

    /// Shuts down the shim, kills remaining processes, and removes the Pod's cgroup and mounts. Files are left in
    /// place. Succeeds if there is no shim.
    ///
    /// # Errors
    /// Fails if the cgroup or a mount cannot be removed. The caller should retry.
    pub async fn shut_down(&self) -> Result<(), LinuxError> {
        let shim = self.shim.lock().await.take();
        if let Some(shim) = shim {
            // Errors are ignored: the shim has already exited, or it is killed with its cgroup below.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, shim.call(crate::message::Request::Shutdown)).await;
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, shim.closed()).await;
        }

        let dir = self.dir.join(SHARED_DIR);
        if !dir.exists() {
            return Ok(());
        }

        let cgroup = self.cgroups()?.sandbox;
        let cleanup = tokio::task::spawn_blocking(move || {
            cgroup
                .remove()
                .map_err(|error| syscall_error("kill the Pod's remaining processes")(io::Error::other(error)))?;
            mounts::unmount_under(&dir).map_err(syscall_error("unmount the Pod's /dev/shm"))
        });
        cleanup.await.map_err(syscall_error("clean up the Pod"))?
    }

    fn shared_dir(&self) -> Result<PathBuf, LinuxError> {
        let dir = self.dir.join(SHARED_DIR);
        fs::create_dir_all(&dir).map_err(syscall_error("create the Pod's directory"))?;
        Ok(dir)
    }

    fn cgroups(&self) -> Result<PodCgroups, LinuxError> {
        let parent = self.config.linux.as_ref().map(|linux| linux.cgroup_parent.as_str()).unwrap_or_default();
        let uid = self.config.metadata.as_ref().map(|metadata| metadata.uid.as_str()).unwrap_or_default();
        self.shared.cgroups(parent, &self.id, uid)
    }

    fn host_ipc(&self) -> bool {
        self.namespaces().is_some_and(|options| options.ipc() == NamespaceMode::Node)
    }

    fn host_network(&self) -> bool {
        self.namespaces().is_some_and(|options| options.network() == NamespaceMode::Node)
    }

    /// Returns the Pod's hostname, or `None` if it uses the node's, as on the host network.
    fn host_name(&self) -> Option<&str> {
        Some(self.config.hostname.as_str()).filter(|name| !self.host_network() && !name.is_empty())
    }

    fn namespaces(&self) -> Option<&v1::NamespaceOption> {
        self.config.linux.as_ref()?.security_context.as_ref()?.namespace_options.as_ref()
    }

    /// Reads the exit status that a shim wrote for `container`.
    pub(crate) fn exit_status(&self, container: &str) -> Option<ExitStatus> {
        exit_status(&self.dir.join(container))
    }
}

fn exit_status(dir: &Path) -> Option<ExitStatus> {
    const BYTES_MAX: u64 = 64 << 10;

    // A Wasm worker can make its container's directory look like that of a Linux container.
    let file = untrusted::open_regular_file(&dir.join(ExitStatus::FILE)).ok()?;
    serde_json::from_str(&io::read_to_string(file.take(BYTES_MAX)).ok()?).ok()
}

/// Waits for the shim's `Hello`, and returns it with the socket.
fn wait_for_hello(socket: OwnedFd, timeout_after: Duration) -> io::Result<(OwnedFd, Hello)> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    let until = Instant::now() + timeout_after;
    let mut buffer = vec![0; seqpacket::PACKET_BYTES_MAX];
    loop {
        match seqpacket::receive(socket.as_fd(), &mut buffer) {
            Ok((0, _)) => return Err(io::ErrorKind::ConnectionAborted.into()),
            Ok((length, _)) => match decode(&buffer[..length]) {
                Some(ShimMessage::Hello(hello)) => return Ok((socket, hello)),
                _other => {}
            },
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let remaining = until.saturating_duration_since(Instant::now());
                if remaining.is_zero() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                let mut watched = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
                let timeout = PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
                match poll(&mut watched, timeout) {
                    Ok(_) | Err(nix::errno::Errno::EINTR) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Checks that each `Bidirectional` mount is on a shared mount, without which nothing propagates to the host.
fn check_mount_propagation(requested: &[v1::Mount]) -> Result<(), LinuxError> {
    let is_bidirectional = |mount: &&v1::Mount| mount.propagation() == v1::MountPropagation::PropagationBidirectional;
    let mut bidirectional = requested.iter().filter(is_bidirectional).peekable();
    if bidirectional.peek().is_none() {
        return Ok(());
    }

    let table = mounts::mount_table().map_err(syscall_error("read the mount table"))?;
    match bidirectional.find(|mount| !mounts::is_shared(Path::new(&mount.host_path), &table)) {
        Some(mount) => Err(InvalidRequest::NotShared(mount.host_path.clone()).into()),
        None => Ok(()),
    }
}
