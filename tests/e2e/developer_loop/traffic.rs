//! Steady POST requests that are never retried, from a client that keeps its connection and one that does not.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{address, expect_exit, run};
use crate::{
    cluster::{Cluster, guest},
    poll::{TIMEOUT, poll},
    ports::free_node_port,
};

#[test]
fn redeployments_fail_no_request_on_a_busy_connection() {
    let cluster = Cluster::up();
    let port = free_node_port().to_string();
    let deploy = |version: u8| {
        let arguments = ["--detach", "--node-port", &port, "--env", &format!("VERSION={version}")];
        address(&expect_exit(0, &mut run(&cluster, &guest("probe-http.wasm"), &arguments)).0)
    };

    let traffic = Traffic::start(deploy(0), "/echo", Duration::ZERO);
    for version in 1..=8 {
        traffic.wait_for_progress();
        let old_pod = cluster.kubectl(&["get", "pods", "-o", "name"]);
        deploy(version);
        cluster.wait_for("delete", old_pod.trim());
    }
    traffic.stop();
}

/// The running clients. Dropping it stops them.
pub struct Traffic {
    is_stopped: Arc<AtomicBool>,
    clients: Vec<Client>,
}

struct Client {
    completed: Arc<AtomicUsize>,
    /// Returns the body of each acknowledged request, and a description of each failure.
    thread: JoinHandle<Vec<Result<String, String>>>,
}

impl Traffic {
    /// Starts the clients. Each request has a unique body, and follows the previous response after `pause`.
    pub fn start(address: SocketAddr, path: &'static str, pause: Duration) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let clients = ["keep-alive", "close"].map(|mode| {
            let completed = Arc::new(AtomicUsize::new(0));
            let counter = completed.clone();
            let is_stopped = is_stopped.clone();
            let thread = thread::spawn(move || {
                let mut connection = None;
                let mut results = Vec::new();
                while !is_stopped.load(Ordering::Relaxed) {
                    let body = format!("{mode}-{}", results.len());
                    let head = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nConnection: {mode}\r\n");
                    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
                    results.push(match send(&mut connection, address, &request) {
                        Ok(()) => Ok(body),
                        Err(error) => Err(format!("{body}: {error}")),
                    });
                    if mode == "close" {
                        connection = None;
                    }
                    counter.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(pause);
                }
                results
            });
            Client { completed, thread }
        });
        Self { is_stopped, clients: clients.into() }
    }

    /// Waits until each client has completed a request that it sent after this call.
    pub fn wait_for_progress(&self) {
        for client in &self.clients {
            let count = || client.completed.load(Ordering::Relaxed);
            let target = count() + 2;
            poll(TIMEOUT, || if count() >= target { Ok(()) } else { Err("no response") }).expect("requests complete");
        }
    }

    /// Asserts that no request has failed, and returns the bodies of all.
    pub fn stop(mut self) -> Vec<String> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let results: Vec<_> = self.clients.drain(..).flat_map(|client| client.thread.join().expect("join")).collect();

        let failures: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(failures.is_empty(), "{} of {} requests failed: {failures:#?}", failures.len(), results.len());
        results.into_iter().flatten().collect()
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// Sends a request, and fails unless the response is complete and has a 2xx status. Leaves the connection in `idle` if
/// the server keeps it open.
fn send(idle: &mut Option<BufReader<TcpStream>>, address: SocketAddr, request: &str) -> io::Result<()> {
    let mut connection = match idle.take() {
        Some(connection) if is_open(connection.get_ref())? => connection,
        _ => BufReader::new(TcpStream::connect_timeout(&address, TIMEOUT)?),
    };
    connection.get_ref().set_read_timeout(Some(TIMEOUT))?;
    connection.get_mut().write_all(request.as_bytes())?;

    let head = read_through(&mut connection, "\r\n\r\n")?.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    let body = match length {
        Some(length) => {
            let mut body = vec![0; length];
            connection.read_exact(&mut body)?;
            String::from_utf8_lossy(&body).into_owned()
        }
        None => read_through(&mut connection, "0\r\n\r\n")?,
    };
    if !head.starts_with("http/1.1 2") {
        return Err(io::Error::other(format!("{head}{body}")));
    }

    *idle = (!head.contains("connection: close")).then_some(connection);
    Ok(())
}

/// Whether the server has left an idle connection open, which every connection pool checks before it reuses one.
fn is_open(stream: &TcpStream) -> io::Result<bool> {
    stream.set_nonblocking(true)?;
    let is_open = stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    stream.set_nonblocking(false)?;
    Ok(is_open)
}

/// Reads lines until the text ends with `end`.
fn read_through(connection: &mut impl BufRead, end: &str) -> io::Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        if connection.read_line(&mut text)? == 0 {
            return Err(io::Error::other(format!("the connection closed after {text:?}")));
        }
    }
    Ok(text)
}
