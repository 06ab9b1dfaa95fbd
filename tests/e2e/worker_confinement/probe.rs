//! The native code under test. The test binary runs it instead of the tests if its command line is one of these:
//!
//! | Arguments | Behaviour |
//! |---|---|
//! | [`IN_WORKER`] `ADDRESS` | Runs the real worker, with one more thread that performs the operations that it reads from `ADDRESS` |
//! | [`UNCONFINED`] `AGENT_SOCKET OPERATION...` | Performs one operation, and exits |
//!
//! No operation changes anything if it succeeds.

use std::{
    env,
    ffi::CString,
    fs::{self, File},
    future,
    io::{self, BufRead, BufReader, Write},
    net::TcpStream,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd, RawFd},
        unix::{
            fs::{FileTypeExt, MetadataExt},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
    process::{self, Command},
    sync::Arc,
    thread,
};

use futures::{FutureExt, future::BoxFuture};
use nix::{errno::Errno, libc, unistd::execv};
use runtime_ipc::{
    protocol::RelayKeyValue,
    restricted::{Connector, SharedConnector},
    rpc::PooledClient,
    transport::{self, Frame, frame},
};
use rustix::process::Signal;
use serde_json::json;

use crate::{keyvalue::get_secret_request, process::signal};

pub const IN_WORKER: &str = "probe-in-worker";
pub const UNCONFINED: &str = "probe-unconfined";
/// The value that `get-secret` expects.
pub const SECRET: &str = "hunter2";

/// More than the depth of any directory.
const PARENTS: usize = 64;

/// A worker must start with one thread and the runtime's mounts. So this runs before `main`, and before constructors without a priority.
#[used]
#[unsafe(link_section = ".init_array.00101")]
static RUN_IF_REQUESTED: extern "C" fn() = run_if_requested;

extern "C" fn run_if_requested() {
    let arguments = Vec::from_iter(env::args().skip(1));
    let result = match &Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [IN_WORKER, address] => run_worker(address),
        [UNCONFINED, socket, operation @ ..] => perform(operation, Arc::new(Agent::Socket(PathBuf::from(socket)))),
        _ => return,
    };

    if let Err(error) = &result {
        writeln!(io::stderr(), "{error}").expect("report the error");
    }
    process::exit(result.is_err().into());
}

fn run_worker(address: &str) -> io::Result<()> {
    net_utils::tls::crypto_provider().install_default().expect("the first provider");

    let address = address.to_owned();
    // This is first polled after the worker has confined itself, and before it has performed a call.
    let start_probe = async move {
        let agent = Arc::new(Agent::ThroughRuntime(request_socket()));
        thread::spawn(move || serve(&address, agent).expect("serve the test"));
        future::pending().await
    };
    runtime::run_worker(start_probe, || {}).map_err(|error| io::Error::other(error.to_string()))
}

/// Each operation and each result is a line of JSON.
fn serve(address: &str, agent: SharedConnector) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    for line in BufReader::new(stream.try_clone()?).lines() {
        let operation: Vec<String> = serde_json::from_str(&line?)?;
        let operation = Vec::from_iter(operation.iter().map(String::as_str));

        let result = perform(&operation, agent.clone()).map_err(|error| error.to_string());
        writeln!(stream, "{}", json!(result))?;
    }
    Ok(())
}

fn perform(operation: &[&str], agent: SharedConnector) -> io::Result<()> {
    let pid = |text: &str| text.parse::<u32>().expect("a PID");
    match *operation {
        ["read", path] => fs::read(path).map(drop),
        ["read-from-descriptors", volume, path] => read_from_descriptors(volume, path),
        ["open-for-writing", path] => open_for_writing(path.as_ref()),
        ["reopen-for-writing", path] => reopen_for_writing(path),
        ["chmod", path] => fs::set_permissions(path, fs::metadata(path)?.permissions()),
        ["rename", path] => fs::rename(path, path),
        ["connect", path] => UnixStream::connect(path).map(drop),
        ["spawn", path] => Command::new(path).status().map(drop),
        ["exec", path] => {
            let path = CString::new(path)?;
            let Err(errno) = execv(&path, &[&path]);
            Err(errno.into())
        }
        ["signal", target] => Ok(signal(pid(target), Signal::CONT)?),
        ["trace", target] => {
            // SAFETY: this request ignores the address, and has no options. It does not stop the process, and ends when this one exits.
            Errno::result(unsafe { libc::ptrace(libc::PTRACE_SEIZE, pid(target), 0_usize, 0_usize) })?;
            Ok(())
        }
        ["get-secret", scope, namespace] => get_secret(agent, scope, namespace),
        _ => Err(io::Error::other(format!("unknown operation {operation:?}"))),
    }
}

fn open_for_writing(path: &Path) -> io::Result<()> {
    File::options().write(true).open(path).map(drop)
}

/// Returns the entries of `/proc/self/fd`. Some may have been closed since.
fn descriptors() -> io::Result<Vec<PathBuf>> {
    fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.path())).collect()
}

/// Goes up from each descriptor to the root of its mount namespace, and reads the absolute `path` there.
fn read_from_descriptors(volume: &str, path: &str) -> io::Result<()> {
    // A running instance holds this one too.
    let _volume = File::open(volume)?;

    let parents = "/..".repeat(PARENTS);
    let is_readable = |link: &PathBuf| fs::read(format!("{}{parents}{path}", link.display())).is_ok();
    if descriptors()?.iter().any(is_readable) { Ok(()) } else { Err(Errno::ENOENT.into()) }
}

/// Opens `path` for reading, and then tries to gain write access through each descriptor of that file.
fn reopen_for_writing(path: &str) -> io::Result<()> {
    let file = File::open(path)?;
    let target = file.metadata()?;
    let is_target = |other: fs::Metadata| other.dev() == target.dev() && other.ino() == target.ino();

    let links = descriptors()?.into_iter().filter(|link| fs::metadata(link).is_ok_and(is_target));
    links.map(|link| open_for_writing(&link)).reduce(Result::or).expect("the file is open")
}

/// Reads the key `secret` of `namespace` on a connection to the agent that was requested for `scope`.
fn get_secret(agent: SharedConnector, scope: &str, namespace: &str) -> io::Result<()> {
    let client = PooledClient::new(agent, scope);
    let request = RelayKeyValue { request: get_secret_request(namespace).into() };
    let executor = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let relayed = executor.block_on(client.call(&request)).map_err(io::Error::other)?;

    let response = String::from_utf8_lossy(&relayed.response);
    if response.contains(SECRET) { Ok(()) } else { Err(io::Error::other(format!("unexpected response {response:?}"))) }
}

/// A process's route to the agent.
#[derive(Debug)]
enum Agent {
    /// The path of the agent's socket.
    Socket(PathBuf),
    /// A worker's socket for requests to the runtime.
    ThroughRuntime(OwnedFd),
}

impl Connector for Agent {
    fn connect<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, io::Result<OwnedFd>> {
        let connection = match self {
            Self::Socket(path) => UnixStream::connect(path).map(OwnedFd::from),
            Self::ThroughRuntime(requests) => request_connection(requests, namespace),
        };
        future::ready(connection).boxed()
    }
}

fn request_connection(requests: &OwnedFd, namespace: &str) -> io::Result<OwnedFd> {
    let (ours, theirs) = transport::pair()?;
    let request = frame::encode_json(&json!({"ConnectAgent": namespace}))?;
    transport::send_blocking(requests.as_fd(), &request, &[theirs.as_fd()])?;
    drop(theirs);

    let mut response = Frame::read_blocking(ours.as_fd())?;
    response.fds.pop().ok_or_else(|| io::Error::other(String::from_utf8_lossy(&response.payload).into_owned()))
}

/// Duplicates a new worker's socket for requests. Only its standard input is an older socket.
fn request_socket() -> OwnedFd {
    let control = fs::metadata("/proc/self/fd/0").expect("inspect stdin").ino();
    let is_other_socket = |file: fs::Metadata| file.file_type().is_socket() && file.ino() != control;
    let duplicate = |link: PathBuf| {
        let number: RawFd = link.file_name()?.to_str()?.parse().ok()?;
        // SAFETY: the descriptor is open, and a worker closes no socket before its first call.
        unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned().ok()
    };

    let mut links = descriptors().expect("list descriptors");
    links.retain(|link| fs::metadata(link).is_ok_and(is_other_socket));
    links.into_iter().find_map(duplicate).expect("a socket for requests")
}
