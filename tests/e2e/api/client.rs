//! Sends raw HTTP requests to the API server as its administrator, through `kubectl proxy`.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
};

use serde_json::Value;

use crate::{cluster::Cluster, poll::TIMEOUT, ports::free_port, process::StdoutLines};

/// An HTTP request or response.
#[derive(Debug)]
pub struct Message {
    /// The start line and the headers, without line endings.
    pub head: Vec<String>,
    pub body: Vec<u8>,
}

impl Message {
    /// Reads the head, and leaves the body in `stream`.
    pub fn read_head(stream: &mut impl BufRead) -> io::Result<Self> {
        let head = stream.lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
        Ok(Self { head: head.collect::<Result<_, _>>()?, body: Vec::new() })
    }

    pub fn headers(&self, name: &str) -> Vec<&str> {
        let headers = self.head.iter().filter_map(|line| line.split_once(": "));
        headers.filter(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value).collect()
    }

    /// Returns the status code of a response.
    pub fn code(&self) -> u16 {
        self.head[0].split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line")
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {:?} {}", self.head, self.text()))
    }
}

/// A running `kubectl proxy`.
pub struct Client {
    pub address: SocketAddr,
    _stdout: StdoutLines,
}

impl Client {
    pub fn new(cluster: &Cluster) -> Self {
        let port = free_port();
        let command = cluster.kubectl_command(&["proxy", &format!("--port={port}"), "--reject-paths=^$"]);
        let mut stdout = StdoutLines::spawn(command);
        let line = stdout.next().unwrap_or_default();
        assert!(line.starts_with("Starting to serve"), "{line}");
        Self { address: SocketAddr::from(([127, 0, 0, 1], port)), _stdout: stdout }
    }

    pub fn get(&self, path: &str) -> Message {
        self.send("GET", path, &[], "")
    }

    /// Sends one request. It uses HTTP/1.0, so that the response is not chunked.
    pub fn send(&self, method: &str, path: &str, headers: &[&str], body: &str) -> Message {
        let mut stream = TcpStream::connect(self.address).expect("connect to kubectl proxy");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let host = self.address;
        let length = body.len();
        write!(stream, "{method} {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
            .expect("send request");

        let mut stream = BufReader::new(stream);
        let mut response = Message::read_head(&mut stream).expect("read response");
        stream.read_to_end(&mut response.body).expect("read response");
        response
    }
}
