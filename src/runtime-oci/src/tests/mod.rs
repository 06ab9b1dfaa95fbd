//! Real containers of a real program (busybox), through real helpers. They need root, and do nothing without it.

mod confined;
mod deaths;
mod escapes;
mod networks;
mod running;
mod shared;
mod streams;
mod users;

use std::{
    collections::BTreeMap,
    fs,
    io::Write,
    os::{fd::BorrowedFd, unix::fs::symlink},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use component_base::SystemClock;
use cri::v1;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    Config, Container, ContainerSpec, Exit, Image, LinuxError, LinuxRuntime, Pod, cgroup::Cgroup, mounts::mounted,
};

/// Nothing that is waited for here takes so long on a working machine.
const DEADLINE: Duration = Duration::from_secs(60);
const HELPERS: &str = "is-pods-helpers";

/// This program is the pods' helpers too. It is that before it is a test program, since that has several threads.
#[used]
#[unsafe(link_section = ".init_array")]
static BE_HELPERS: extern "C" fn() = be_helpers;

extern "C" fn be_helpers() {
    if std::env::args_os().nth(1).is_some_and(|word| word == HELPERS) {
        let outcome = crate::run_helpers(Arc::new(SystemClock));
        assert!(outcome.is_ok(), "{outcome:?}");
        std::process::exit(0);
    }
}

/// A runtime with one pod.
struct Node {
    folder: Arc<tempfile::TempDir>,
    linux: LinuxRuntime,
    pod: Arc<Pod>,
    sandbox: v1::PodSandboxConfig,
}

impl Node {
    /// `None` where there can be no containers.
    fn new() -> Option<Self> {
        Self::with(on_nodes_network())
    }

    fn with(sandbox: v1::PodSandboxConfig) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            // Past whoever collects what tests say.
            let test = std::thread::current().name().unwrap_or_default().to_owned();
            let _ = writeln!(std::io::stderr(), "SKIPPED, since it needs root: {test}");
            return None;
        }
        let folder = Arc::new(tempfile::tempdir().expect("a temporary folder"));
        fs::create_dir(folder.path().join("pod")).expect("a folder");
        Some(Self::open(folder, sandbox))
    }

    /// As the next runtime on the same folder.
    fn open(folder: Arc<tempfile::TempDir>, sandbox: v1::PodSandboxConfig) -> Self {
        let linux = LinuxRuntime::new(Config {
            root: folder.path().to_owned(),
            helper: std::env::current_exe().expect("this program"),
            arguments: vec![HELPERS.into()],
            clock: Arc::new(SystemClock),
        });
        let pod = linux.pod("pod", folder.path().join("pod"), &sandbox);
        Self { folder, linux, pod, sandbox }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn create(&self, name: &str, config: &v1::ContainerConfig) -> Result<Container, LinuxError> {
        self.create_of(name, config, &Image::default())
    }

    fn create_of(&self, name: &str, config: &v1::ContainerConfig, image: &Image) -> Result<Container, LinuxError> {
        let root = self.path("pod").join(name).join("rootfs");
        busybox(&root);
        let log_path = Some(self.path("logs").join(name));
        self.pod.create(&ContainerSpec { id: name, root: &root, image, config, log_path })
    }

    async fn start(&self, name: &str, config: &v1::ContainerConfig) -> Container {
        let container = self.create(name, config).expect("created");
        container.start().await.expect("started");
        container
    }

    /// Runs to its end; returns how it ended and what it wrote.
    async fn run(&self, name: &str, config: &v1::ContainerConfig) -> (Exit, String) {
        let exit = ended(&self.start(name, config).await).await;
        (exit, self.log(name))
    }

    /// A shell's script, run to its end.
    async fn script(&self, name: &str, script: &str) -> (Exit, String) {
        self.run(name, &shell(script)).await
    }

    /// What the container wrote, without what the log adds.
    fn log(&self, name: &str) -> String {
        let text = fs::read_to_string(self.path("logs").join(name)).expect("a log");
        let line = |line: &str| line.splitn(4, ' ').nth(3).unwrap_or_default().to_owned();
        text.lines().map(line).collect::<Vec<_>>().join("\n")
    }

    /// What there is of the pod besides files: processes, and mounts.
    fn left(&self) -> (usize, Vec<PathBuf>) {
        let group = self.group();
        let mounts = mounted().expect("a table").into_iter().map(|mount| mount.place);
        (group.processes().len(), mounts.filter(|place| place.starts_with(self.folder.path())).collect())
    }

    fn group(&self) -> Cgroup {
        use std::os::unix::fs::MetadataExt;
        let data = fs::metadata(self.folder.path()).expect("a folder");
        let name = format!("{}-{}", data.dev(), data.ino());
        Cgroup::root().expect("control groups").child("coracle").child(name)
    }

    async fn end(self) {
        self.pod.end().await.expect("ended");
        assert_eq!(self.left(), (0, Vec::new()));
        assert!(self.group().children().is_empty(), "no group is left");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Also after a test that failed, unless the next runtime has it.
        if Arc::strong_count(&self.folder) == 1 {
            let _ = self.group().remove();
            let _ = crate::mounts::detach_below(self.folder.path());
        }
    }
}

/// A pod that shares the node's network, and nothing else.
fn on_nodes_network() -> v1::PodSandboxConfig {
    let security = v1::LinuxSandboxSecurityContext { namespace_options: Some(namespaces()), ..Default::default() };
    let linux = v1::LinuxPodSandboxConfig { security_context: Some(security), ..Default::default() };
    v1::PodSandboxConfig { linux: Some(linux), ..Default::default() }
}

fn namespaces() -> v1::NamespaceOption {
    let (network, pid) = (v1::NamespaceMode::Node as i32, v1::NamespaceMode::Container as i32);
    v1::NamespaceOption { network, pid, ..Default::default() }
}

fn command(words: &[&str]) -> v1::ContainerConfig {
    v1::ContainerConfig { command: words.iter().map(|word| (*word).to_owned()).collect(), ..Default::default() }
}

fn shell(script: &str) -> v1::ContainerConfig {
    command(&["/bin/sh", "-c", script])
}

fn secured(config: v1::ContainerConfig, security: v1::LinuxContainerSecurityContext) -> v1::ContainerConfig {
    let linux = v1::LinuxContainerConfig { security_context: Some(security), ..config.linux.unwrap_or_default() };
    v1::ContainerConfig { linux: Some(linux), ..config }
}

fn limited(config: v1::ContainerConfig, resources: v1::LinuxContainerResources) -> v1::ContainerConfig {
    let linux = v1::LinuxContainerConfig { resources: Some(resources), ..config.linux.unwrap_or_default() };
    v1::ContainerConfig { linux: Some(linux), ..config }
}

async fn ended(container: &Container) -> Exit {
    let mut exited = container.exited();
    let exit = tokio::time::timeout(DEADLINE, exited.wait_for(Option::is_some)).await.expect("in time");
    exit.expect("a container").clone().expect("it has ended")
}

/// Waits until the other end of a pipe is closed everywhere: a child that another test is starting has a copy of it.
pub(crate) fn hung_up(pipe: BorrowedFd<'_>) {
    let timeout = PollTimeout::try_from(DEADLINE).expect("it is short enough");
    assert_eq!(poll(&mut [PollFd::new(pipe, PollFlags::empty())], timeout), Ok(1), "the other end stays open");
}

/// A file system with one program under many names.
fn busybox(root: &Path) {
    fs::create_dir_all(root.join("bin")).expect("a folder");
    fs::create_dir_all(root.join("etc")).expect("a folder");
    // By another process: a file is not run while another test's child has the descriptor that wrote it.
    let copied = std::process::Command::new("cp").arg("/bin/busybox").arg(root.join("bin")).status();
    assert!(copied.expect("cp runs").success(), "busybox-static is installed");
    let names = "sh cat echo env grep head id ls mount pwd readlink seq sleep tail touch true unshare wc yes hostname dd \
                 stty tty";
    for name in names.split(' ') {
        symlink("busybox", root.join("bin").join(name)).expect("a link");
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n").expect("a file");
    fs::write(root.join("etc/group"), "root:x:0:\nlogs:x:4:web\n").expect("a file");
}

/// `Name: value` lines, as in `/proc/PID/status`.
fn facts(text: &str) -> BTreeMap<&str, &str> {
    text.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim())).collect()
}

/// Tries until `attempt` has a result. For what another process does, which tells nobody of it.
async fn until<T>(what: &str, attempt: impl Fn() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = attempt() {
            return found;
        }
        assert!(begun.elapsed() < DEADLINE, "{what}: not in {DEADLINE:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
