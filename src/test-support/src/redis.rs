//! A Valkey or Redis server that lives as long as a test.

use std::{
    io::{self, BufRead, BufReader},
    net::{Ipv4Addr, TcpListener},
    process::{Child, Command, Stdio},
    thread,
};

/// A server on a free loopback port, without persistence. It is killed on drop.
pub struct RedisServer {
    process: Child,
    port: u16,
    args: Vec<String>,
}

impl RedisServer {
    /// Starts a server with additional arguments, such as `["--requirepass", "secret"]`.
    ///
    /// # Panics
    /// Panics if neither `valkey-server` nor `redis-server` starts.
    pub fn start(args: &[&str]) -> Self {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        // Another process may take the port before the server binds it.
        for _ in 0..5 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind a free port");
            let port = listener.local_addr().expect("local address").port();
            drop(listener);

            if let Some(process) = spawn(port, &args) {
                return Self { process, port, args };
            }
        }
        panic!("the Redis server exited during start-up");
    }

    /// Returns the port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the server's `redis://` URL, without credentials.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Kills the server, which loses its data.
    pub fn stop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Starts an empty server on the same port.
    ///
    /// # Panics
    /// Panics if the port was taken in the meantime.
    pub fn restart(&mut self) {
        self.stop();
        self.process = spawn(self.port, &self.args).expect("restart the Redis server");
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the process once it accepts connections, or `None` if it exits first.
fn spawn(port: u16, args: &[String]) -> Option<Child> {
    let run = |binary: &str| {
        Command::new(binary)
            .args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""])
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
    };
    let mut process = run("valkey-server")
        .or_else(|_| run("redis-server"))
        .expect("valkey-server or redis-server is installed (run scripts/setup.sh test)");

    let mut log = BufReader::new(process.stdout.take().expect("piped stdout"));
    if (&mut log).lines().map_while(Result::ok).any(|line| line.contains("Ready to accept connections")) {
        thread::spawn(move || io::copy(&mut log, &mut io::sink()));
        return Some(process);
    }
    let _ = process.wait();
    None
}
