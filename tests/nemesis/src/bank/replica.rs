//! Requests to the bank's Pod on one node. The guest, `wasm-examples/testing/probe-bank`, documents the protocol.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use super::HOST_PORT;
use crate::{
    cluster::{Cluster, Host},
    machines::address,
};

/// The usual [`Replica::timeout`]. It exceeds the time for which the runtime retries a call to the servers.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The bank's Pod on one node.
#[derive(Debug, Clone)]
pub struct Replica {
    pub cluster: Arc<Cluster>,
    pub index: usize,
    pub node: Host,
    /// Timeout for each line of a response.
    pub timeout: Duration,
}

/// A request that has not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("failed to connect: {0}")]
    NotSent(io::Error),
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Unknown(String),
    #[error("the database is corrupt: {0}")]
    Corrupt(String),
}

impl Replica {
    /// Sends a request, and passes the tag and payload of each intermediate line to `on_line` as it arrives.
    pub fn request(&self, path: &str, mut on_line: impl FnMut(&str, &str)) -> Result<(), RequestError> {
        let unknown = |error: io::Error| RequestError::Unknown(error.to_string());
        let mut stream = self.connect().map_err(RequestError::NotSent)?;
        // HTTP/1.0 has no chunked encoding.
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: bank\r\n\r\n").as_bytes()).map_err(unknown)?;

        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).map_err(unknown)? > 0 {}
        if head.split(' ').nth(1) != Some("200") {
            return Err(RequestError::Unknown(format!("unexpected response {head:?}")));
        }

        loop {
            let mut line = String::new();
            reader.read_line(&mut line).map_err(unknown)?;
            match line.strip_suffix('\n').and_then(|line| line.split_once(' ')) {
                Some(("done", _)) => return Ok(()),
                Some(("failed" | "invalid", message)) => return Err(RequestError::Failed(message.to_owned())),
                Some(("unknown", message)) => return Err(RequestError::Unknown(message.to_owned())),
                Some(("corrupt", message)) => return Err(RequestError::Corrupt(message.to_owned())),
                Some((tag, payload)) => on_line(tag, payload),
                None => return Err(RequestError::Unknown("the response was cut off".to_owned())),
            }
        }
    }

    /// Connects from the node's own network namespace, so that a partitioned replica still gets requests.
    fn connect(&self) -> io::Result<TcpStream> {
        let connect = || {
            self.cluster.machine(self.node).network().enter()?;
            TcpStream::connect_timeout(&SocketAddr::from((address(self.node.port()), HOST_PORT)), TIMEOUT)
        };
        let stream = thread::scope(|scope| scope.spawn(connect).join().expect("the thread does not panic"))?;
        stream.set_read_timeout(Some(self.timeout))?;
        Ok(stream)
    }
}
