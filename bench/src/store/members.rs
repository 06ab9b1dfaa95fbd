//! The processes that are measured: one member or several, ours or etcd's.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
};

use rustls::ClientConfig;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use super::certificates::{self, Certificates};
use crate::{
    Arguments,
    cluster::free_address,
    error::BenchError,
    processes::{self, Usage},
    start::serving,
};

/// Running members of one cluster; they end with this.
pub struct Members {
    processes: Vec<Child>,
    /// Where etcd's API is served, by each.
    pub ports: Vec<u16>,
    /// How clients show themselves.
    pub client: ClientConfig,
}

impl Members {
    /// Starts those of `name`, which is `ours` or `etcd`.
    pub async fn start(
        name: &str,
        arguments: &Arguments,
        folder: &Path,
        own: &Certificates,
    ) -> Result<Self, BenchError> {
        match (name, arguments.members) {
            ("ours", 1) => {
                let (process, port) = start_door(folder).await?;
                Ok(Self { processes: vec![process], ports: vec![port], client: own.client()? })
            }
            ("ours", count) => start_servers(arguments, folder, count).await,
            (_, count) => start_etcd(arguments, folder, count, own),
        }
    }

    /// Memory, processor time and what was written so far, of all together.
    pub fn usage(&self) -> Usage {
        let mut all = Usage::default();
        for process in self.processes.iter().filter_map(Child::id) {
            let one = processes::usage_of(process);
            all.memory += one.memory;
            all.ticks += one.ticks;
            all.written += one.written;
        }
        all
    }
}

/// This program as the store and its door; it says on which port it serves.
async fn start_door(folder: &Path) -> Result<(Child, u16), BenchError> {
    let program = std::env::current_exe().map_err(BenchError::file("this program"))?;
    let mut command = Command::new(&program);
    command.arg("store-door").arg("--store-folder").arg(folder).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(BenchError::file(&program))?;
    let output = child.stdout.take().ok_or_else(|| BenchError::Other("no output".to_owned()))?;
    let line = BufReader::new(output).lines().next_line().await.map_err(BenchError::file(&program))?;
    let port = line.and_then(|line| line.parse().ok());
    Ok((child, port.ok_or_else(|| BenchError::Other("the store's door does not serve".to_owned()))?))
}

/// Whole servers, as a user starts them: one, and the others with a token.
async fn start_servers(arguments: &Arguments, folder: &Path, count: usize) -> Result<Members, BenchError> {
    let data = |server: usize| folder.join(format!("ours-{server}"));
    let token = folder.join("token");
    let (mut processes, mut ports, mut first) = (Vec::new(), Vec::new(), String::new());
    for server in 0..count {
        let (api, door) = (free_address()?, free_address()?);
        let mut command = Command::new(&arguments.coracle);
        command.args(["server", "--server-name", &format!("ours-{server}"), "--listen", &api.to_string()]);
        command.args(["--etcd-listen", &door.to_string(), "--data-dir"]).arg(data(server));
        if server == 0 {
            first = format!("https://{api}");
        } else {
            command.args(["--join", &first]).arg("--token-file").arg(&token);
        }
        processes.push(serving(command, &arguments.coracle).await?);
        ports.push(door.port());
        if server == 0 {
            let mut create = Command::new(&arguments.coracle);
            create.args(["token", "create", "--role", "server", "--data-dir"]).arg(data(0));
            let created = create.output().await.map_err(BenchError::file(&arguments.coracle))?;
            if !created.status.success() {
                return Err(BenchError::Other(format!("no token: {}", String::from_utf8_lossy(&created.stderr))));
            }
            fs::write(&token, created.stdout).map_err(BenchError::file(&token))?;
        }
    }
    let own = |name: &str| -> Result<String, BenchError> {
        let path: PathBuf = data(0).join("etcd").join(name);
        fs::read_to_string(&path).map_err(BenchError::file(path))
    };
    let client = certificates::client(&own("ca.crt")?, &own("client.crt")?, &own("client.key")?)?;
    Ok(Members { processes, ports, client })
}

/// etcd with its defaults.
fn start_etcd(arguments: &Arguments, folder: &Path, count: usize, own: &Certificates) -> Result<Members, BenchError> {
    let addresses =
        (0..count).map(|_| Ok((free_address()?, free_address()?))).collect::<Result<Vec<_>, BenchError>>()?;
    let all: Vec<String> =
        addresses.iter().enumerate().map(|(member, (_, peer))| format!("etcd-{member}=https://{peer}")).collect();
    let start = |member: usize| -> io::Result<Child> {
        let (client, peer) = addresses[member];
        let (client, peer) = (format!("https://{client}"), format!("https://{peer}"));
        let mut command = Command::new(&arguments.etcd_binary);
        command.args(["--name", &format!("etcd-{member}"), "--log-level=error", "--data-dir"]);
        command.arg(folder.join(format!("etcd-{member}")));
        for (of, auth) in [("", "--client-cert-auth"), ("peer-", "--peer-client-cert-auth")] {
            command.arg(auth).arg(format!("--{of}trusted-ca-file")).arg(folder.join("ca"));
            command.arg(format!("--{of}cert-file")).arg(folder.join("cert"));
            command.arg(format!("--{of}key-file")).arg(folder.join("key"));
        }
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &all.join(",")]);
        command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()
    };
    let processes = (0..count).map(start).collect::<io::Result<_>>();
    Ok(Members {
        processes: processes.map_err(BenchError::file(&arguments.etcd_binary))?,
        ports: addresses.iter().map(|(client, _)| client.port()).collect(),
        client: own.client()?,
    })
}
