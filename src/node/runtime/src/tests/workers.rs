//! The life cycle of workers, and the runtime's checks of what they send.

use std::{
    ffi::OsString,
    fs,
    os::fd::{AsFd, BorrowedFd},
};

use cri::isolation::Isolation;
use runtime_ipc::transport::{self, Frame, frame};
use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::worker::protocol::{Call, Command, Event, Failure, Ready, Request, Response, Service, Settings};

pub const WORKER_ARG: &str = "run-worker";
const MOCK_ARG: &str = "run-mock-worker";

pub fn command(argument: &str) -> (PathBuf, Vec<OsString>) {
    (std::env::current_exe().expect("the test binary"), vec![argument.into()])
}

/// Runs a worker instead of the tests, if the command line is that of [`command`].
pub fn run_if_requested() {
    match std::env::args().nth(1).as_deref() {
        Some(WORKER_ARG) => {
            net_utils::tls::crypto_provider().install_default().expect("the first provider");
            crate::run_worker(std::future::pending(), || {}).expect("the worker runs");
        }
        Some(MOCK_ARG) => run_mock(),
        _ => return,
    }
    std::process::exit(0);
}

impl Node {
    /// Returns the PIDs of the workers by name.
    pub(super) fn workers(&self) -> BTreeMap<String, i32> {
        let worker = |entry: fs::DirEntry| {
            let pid: i32 = entry.file_name().to_str()?.split('_').next()?.parse().ok()?;
            Some((fs::read_to_string(entry.path()).ok()?, pid))
        };
        fs::read_dir(self.path("runtime/workers")).into_iter().flatten().flatten().filter_map(worker).collect()
    }

    pub(super) fn open_files_of_workers(&self) -> Vec<PathBuf> {
        let dirs = self.workers().into_values().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
        dirs.flatten().flatten().filter_map(|entry| entry.path().read_link().ok()).collect()
    }

    /// Sends `signal` to a worker, and waits until another one has its name.
    pub(super) async fn replace_worker(&self, name: &str, signal: Signal) {
        let pid = self.workers()[name];
        kill_process(Pid::from_raw(pid).expect("a PID"), signal).expect("the worker runs");
        until("a new worker", || async { self.workers().get(name).is_some_and(|new| *new != pid).then_some(()) }).await;
    }

    /// Runs an HTTP container in a new Pod. Returns the IDs of both, and the container's address.
    async fn server(&self, name: &str, isolation: Isolation) -> (String, String, SocketAddr) {
        let mut config = self.sandbox_config(name);
        isolation.annotate(&mut config);
        let sandbox = self.run_sandbox(config).await.expect("a sandbox");
        let ip = self.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;

        let id = self.run(&sandbox, container("web", &self.image("probe-http").await, &[])).await;
        (sandbox, id, SocketAddr::new(ip.parse().expect("an IP"), 8080))
    }
}

pub fn with_resume_key() -> impl Fn(Config) -> Config + Send + Sync {
    let resume_key = encryption::Keyring::default().with(encryption::Key::generate(&OsEntropy));
    move |config| Config { resume_key: resume_key.clone(), ..config }
}

async fn wait_until_serving(address: SocketAddr) {
    until("a response", || async { get(address, "/").await.filter(|(code, _)| *code == 200) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_starts_with_its_first_pod_and_exits_after_its_last() {
    let node = Node::start().await;
    assert!(node.workers().is_empty());

    node.server("shared", Isolation::Shared).await;
    node.server("first", Isolation::Namespace).await;
    node.server("second", Isolation::Namespace).await;
    let (own, ..) = node.server("own", Isolation::Pod).await;
    let workers = node.workers();
    assert_eq!(Vec::from_iter(workers.keys()), ["namespace/default", "pod/default/uid-own", "shared"]);

    node.remove_sandbox(&own).await;
    until("the worker exits", || async { (node.workers().len() == 2).then_some(()) }).await;
    assert!(!Path::new(&format!("/proc/{}", workers["pod/default/uid-own"])).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn host_path_of_a_sandbox_without_the_annotation_selects_its_own_worker() {
    let node = Node::start().await;
    let mut config = node.sandbox_config("old");
    config.annotations.remove(cri::isolation::ANNOTATION);
    let sandbox = node.run_sandbox(config).await.expect("a sandbox");
    fs::create_dir(node.path("host")).expect("a directory");
    let host_path = node.path("host").to_string_lossy().into_owned();
    let mounts = vec![v1::Mount { host_path, container_path: "/host".to_owned(), ..Default::default() }];

    node.run(&sandbox, v1::ContainerConfig { mounts, ..container("web", &node.image("hello-http").await, &[]) }).await;

    assert_eq!(Vec::from_iter(node.workers().keys()), ["pod/default/uid-old"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_resumes_http_containers_ends_commands_and_spares_other_workers() {
    let node = Node::start_with(with_resume_key()).await;
    let probe = node.image("probe").await;
    let (sandbox, web, address) = node.server("shared", Isolation::Shared).await;
    let (_, _, other_address) = node.server("own", Isolation::Pod).await;
    let sleeping = node.run(&sandbox, container("sleeping", &probe, &["sleep", "600000"])).await;
    let created = node.create(&sandbox, container("created", &probe, &[])).await.expect("a container");
    let started_at = node.status(&web).await.expect("a status").started_at;
    let other_worker = node.workers()["pod/default/uid-own"];

    node.replace_worker("shared", Signal::KILL).await;

    wait_until_serving(address).await;
    let status = node.status(&web).await.expect("a status");
    assert_eq!((status.state(), status.started_at), (ContainerState::ContainerRunning, started_at));
    let status = node.wait_for_exit(&sleeping).await;
    assert_eq!((status.exit_code, status.reason.as_str()), (137, "ContainerStatusUnknown"));
    assert!(status.message.contains("SIGKILL"), "{}", status.message);
    assert_eq!(node.status(&created).await.expect_err("it is discarded").code(), Code::NotFound);

    assert_eq!(node.workers()["pod/default/uid-own"], other_worker);
    assert_eq!(get(other_address, "/").await.map(|(code, _)| code), Some(200));
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_worker_is_replaced() {
    let node = Node::start_with(with_resume_key()).await;
    let (_, web, address) = node.server("shared", Isolation::Shared).await;

    node.replace_worker("shared", Signal::STOP).await;

    wait_until_serving(address).await;
    assert_eq!(node.status(&web).await.expect("a status").state(), ContainerState::ContainerRunning);
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_that_does_not_start_fails_the_container() {
    let node = Node::start_with(|config| Config { worker_command: ("/bin/false".into(), Vec::new()), ..config }).await;
    let (sandbox, _) = node.sandbox("pod").await;

    let error = node.create(&sandbox, container("web", &node.image("hello-http").await, &[])).await.expect_err("none");

    assert_eq!(error.code(), Code::Internal);
    assert!(error.message().starts_with("the Wasm worker exited"), "{error}");
}

/// Sends requests for each new container, and rejects it with the responses as the message.
fn run_mock() {
    fn send(socket: BorrowedFd<'_>, message: &impl serde::Serialize, fds: &[BorrowedFd<'_>]) {
        transport::send_blocking(socket, &frame::encode_json(message).expect("a frame"), fds)
            .expect("the runtime runs");
    }

    let control = std::io::stdin();
    let (settings, fds) =
        Frame::read_blocking(control.as_fd()).and_then(Frame::into_json::<Settings>).expect("the settings");
    send(control.as_fd(), &Ready::Ok(Default::default()), &[]);
    let ask = |request: Request| {
        let (ours, theirs) = transport::pair().expect("a socket pair");
        send(fds[0].as_fd(), &request, &[theirs.as_fd()]);
        match Frame::read_blocking(ours.as_fd()).and_then(Frame::into_json::<Response>).expect("a response") {
            (Response::Errno(errno), _) => format!("{:?}", std::io::Error::from_raw_os_error(errno).kind()),
            (Response::Error(message), _) => message,
            (_, fds) => format!("{} descriptors", fds.len()),
        }
    };

    while let Ok((command, _)) = Frame::read_blocking(control.as_fd()).and_then(Frame::into_json::<Command>) {
        let Command::Call { id: Some(id), call: Call::Create { container, .. } } = command else { continue };
        let token = container.token;
        let open = |path: &str| Service::OpenDevice { path: path.into(), read: true, write: false };
        let requests = [
            Request::Container(token, open("/dev/zero")),
            Request::Container(token, open("/dev/null")),
            Request::Container(token + 1, open("/dev/zero")),
            Request::Container(token, Service::UsageOf(settings.runtime_dir.clone())),
            Request::Container(token, Service::Lookup("localhost".to_owned())),
            Request::ConnectAgent("other".to_owned()),
        ];
        let failure = Failure::from(Status::aborted(requests.map(&ask).join("\n")));
        send(control.as_fd(), &Event::Reply(id, Err(failure)), &[]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_limited_to_what_the_workers_containers_have() {
    let node = Node::start_with(|config| Config { worker_command: command(MOCK_ARG), ..config }).await;
    let dns_config = Some(v1::DnsConfig { servers: vec!["127.0.0.1".to_owned()], ..Default::default() });
    let sandbox =
        node.run_sandbox(v1::PodSandboxConfig { dns_config, ..node.sandbox_config("pod") }).await.expect("a sandbox");
    let devices = vec![v1::Device { host_path: "/dev/zero".to_owned(), ..Default::default() }];
    let config = v1::ContainerConfig { devices, ..container("web", &node.image("hello-http").await, &[]) };

    let error = node.create(&sandbox, config).await.expect_err("the mock rejects it");

    let no_pod = r#"the worker runs no Pod of namespace "other""#;
    let expected = ["1 descriptors", "PermissionDenied", "NotFound", "PermissionDenied", "PermissionDenied", no_pod];
    assert_eq!(Vec::from_iter(error.message().lines()), expected);
}
