//! Real message brokers on loopback, from the packages that `scripts/setup.sh` installs. Both have the user `app` with the
//! password `secret`.

use std::{
    fs,
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    path::Path,
    process::{Command, Stdio},
};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::{Process, server_process::write_server_certificate, tool};

const MOSQUITTO_READY: &str = " running";

/// A Mosquitto broker that persists its sessions and has no limit on their queues, stopped on drop.
pub struct MqttBroker {
    process: Option<Process>,
    dir: TempDir,
    listener: String,
    /// The plaintext port on 127.0.0.1.
    pub port: u16,
    /// The TLS port on 127.0.0.1.
    pub tls_port: u16,
    /// The CA of the broker's certificate, which is valid for 127.0.0.1 only.
    pub ca_pem: String,
}

impl MqttBroker {
    /// Starts a broker and waits until it accepts connections.
    ///
    /// # Panics
    /// Panics if the broker is not installed or fails to start.
    pub fn start() -> Self {
        Self::start_with_listener("certfile server.crt\nkeyfile server.key")
    }

    /// Like [`Self::start`], with these lines of `mosquitto.conf` for the listener on `tls_port`.
    ///
    /// # Panics
    /// Panics if the broker is not installed or fails to start.
    pub fn start_with_listener(listener: &str) -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca_pem = write_server_certificate(dir.path());
        let passwords = Command::new(tool("mosquitto_passwd"))
            .current_dir(&dir)
            .args(["-c", "-b", "passwords", "app", "secret"])
            .status();
        assert!(passwords.expect("run mosquitto_passwd").success());

        let (process, [port, tls_port]) =
            Process::start(MOSQUITTO_READY, Signal::TERM, |ports| mosquitto(dir.path(), listener, ports));
        Self { process: Some(process), dir, listener: listener.to_owned(), port, tls_port, ca_pem }
    }

    /// Returns the `mqtt://` URL, with the credentials.
    pub fn url(&self) -> String {
        format!("mqtt://app:secret@127.0.0.1:{}", self.port)
    }

    /// Returns the `mqtts://` URL, with the credentials.
    pub fn tls_url(&self) -> String {
        format!("mqtts://app:secret@127.0.0.1:{}", self.tls_port)
    }

    /// Shuts the broker down.
    pub fn stop(&mut self) {
        // Mosquitto loses a SIGTERM that arrives before its main loop, which is running once it closes a connection.
        if self.process.is_some()
            && let Ok(mut socket) = TcpStream::connect(("127.0.0.1", self.port))
        {
            let _ = socket.shutdown(Shutdown::Write).and_then(|()| socket.read(&mut [0]));
        }
        self.process = None;
    }

    /// Starts the broker again, with its ports and sessions.
    pub fn restart(&mut self) {
        self.stop();
        let command = |[]: [u16; 0]| mosquitto(self.dir.path(), &self.listener, [self.port, self.tls_port]);
        self.process = Some(Process::start(MOSQUITTO_READY, Signal::TERM, command).0);
    }

    /// Publishes each of up to 65,535 lines as a QoS 1 message, and waits for the acknowledgements.
    ///
    /// # Panics
    /// Panics if the client fails.
    pub fn publish(&self, topic: &str, lines: &str) {
        publish_mqtt(&self.url(), topic, lines);
    }
}

impl Drop for MqttBroker {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Like [`MqttBroker::publish`], for the broker at `url`.
///
/// # Panics
/// Panics if the client fails.
pub fn publish_mqtt(url: &str, topic: &str, lines: &str) {
    let mut command = Command::new(tool("mosquitto_pub"));
    command.args(["-L", &format!("{url}/{topic}"), "-q", "1", "--stdin-line"]);
    let mut client = command.stdin(Stdio::piped()).spawn().expect("run mosquitto_pub");
    client.stdin.take().expect("stdin is piped").write_all(lines.as_bytes()).expect("write messages");
    assert!(client.wait().expect("wait for mosquitto_pub").success());
}

fn mosquitto(dir: &Path, listener: &str, [port, tls_port]: [u16; 2]) -> Command {
    let config = format!(
        "user root\npassword_file passwords\npersistence true\nmax_queued_messages 0\nset_tcp_nodelay true\n\
         listener {port} 127.0.0.1\nlistener {tls_port} 127.0.0.1\n{listener}\n"
    );
    fs::write(dir.join("mosquitto.conf"), config).expect("write configuration");

    let mut command = Command::new(tool("mosquitto"));
    command.current_dir(dir).args(["-c", "mosquitto.conf"]);
    command
}

/// A NATS server, stopped on drop. It is also a broker that has only MQTT 3.1.1.
pub struct NatsServer {
    _process: Process,
    _dir: TempDir,
    /// The CA of the server's certificate, which is valid for 127.0.0.1 only.
    pub ca_pem: String,
    /// The NATS port on 127.0.0.1, on which TLS is optional.
    pub port: u16,
    /// The MQTT port on 127.0.0.1.
    pub mqtt_port: u16,
}

impl NatsServer {
    /// Starts a server and waits until it accepts connections.
    ///
    /// # Panics
    /// Panics if the server is not installed or fails to start.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let ca_pem = write_server_certificate(dir.path());
        let (process, [port, mqtt_port]) = Process::start("Server is ready", Signal::KILL, |[port, mqtt_port]| {
            let config = format!(
                "server_name: test\nlisten: 127.0.0.1:{port}\nauthorization {{ user: app, password: secret }}\n\
                 tls {{ cert_file: server.crt, key_file: server.key, timeout: 30 }}\nallow_non_tls: true\n\
                 jetstream {{ store_dir: store }}\nmqtt {{ listen: 127.0.0.1:{mqtt_port} }}\n"
            );
            fs::write(dir.path().join("nats.conf"), config).expect("write configuration");

            let mut command = Command::new(tool("nats-server"));
            command.current_dir(&dir).args(["-c", "nats.conf"]);
            command
        });
        Self { _process: process, _dir: dir, ca_pem, port, mqtt_port }
    }

    /// Returns the `nats://` URL, with the credentials.
    pub fn url(&self) -> String {
        format!("nats://app:secret@127.0.0.1:{}", self.port)
    }

    /// Returns the `mqtt://` URL, with the credentials.
    pub fn mqtt_url(&self) -> String {
        format!("mqtt://app:secret@127.0.0.1:{}", self.mqtt_port)
    }
}
