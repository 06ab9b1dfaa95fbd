//! Runs a real server on free loopback ports.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
    thread,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustix::process::Signal;

use crate::Process;

/// Another process can take a free port before the server binds it.
const START_ATTEMPTS: usize = 3;

/// Writes `server.crt` and `server.key`, and returns the certificate of a new CA that signed them.
pub fn write_server_certificate(dir: &Path) -> String {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "test CA");
    let ca_key = KeyPair::generate().expect("generate key");
    let ca_pem = ca.self_signed(&ca_key).expect("sign CA").pem();

    let key = KeyPair::generate().expect("generate key");
    let server = CertificateParams::new(["127.0.0.1".to_owned()]).expect("valid name");
    let certificate = server.signed_by(&key, &Issuer::new(ca, ca_key)).expect("sign certificate");
    fs::write(dir.join("server.crt"), certificate.pem()).expect("write certificate");
    fs::write(dir.join("server.key"), key.serialize_pem()).expect("write key");
    fs::set_permissions(dir.join("server.key"), fs::Permissions::from_mode(0o600)).expect("chmod key");
    ca_pem
}

impl Process {
    /// Runs a server on `N` free ports, and waits until it logs `ready`.
    pub(crate) fn start<const N: usize>(
        ready: &str,
        stop: Signal,
        command: impl Fn([u16; N]) -> Command,
    ) -> (Self, [u16; N]) {
        let mut log = Vec::new();
        for _ in 0..START_ATTEMPTS {
            let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("bind loopback"));
            let ports = listeners.map(|listener| listener.local_addr().expect("local address").port());

            let (reader, writer) = io::pipe().expect("create pipe");
            let stdout = writer.try_clone().expect("clone pipe");
            let process =
                Self::spawn(command(ports).stdin(Stdio::null()).stdout(stdout).stderr(writer)).stopped_by(stop);

            let mut lines = BufReader::new(reader).lines().map_while(Result::ok);
            if lines.by_ref().inspect(|line| log.push(line.clone())).any(|line| line.contains(ready)) {
                // A full pipe would block the server.
                thread::spawn(move || lines.for_each(drop));
                return (process, ports);
            }
        }
        panic!("the server failed to start:\n{}", log.join("\n"));
    }
}
