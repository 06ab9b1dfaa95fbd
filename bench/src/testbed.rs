//! Starts a fresh cluster for a benchmark, and stops it afterwards.
//!
//! For the kernel datapath, the benchmark's thread moves into a new network namespace, the node's. Every socket and process that
//! it creates is then on the node, and the host's network is left alone. A veth pair leads to a second namespace for outside clients.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    thread,
};

use nemesis::machines::namespaces::Network;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    cluster::{Cluster, Installation},
    command::{self, Log},
    error::BenchError,
    processes::Processes,
    report::progress,
};

pub const NODE_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 10, 1);
const API_PORT: u16 = 6443;
const OUTSIDE_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 10, 100);
/// On the userspace datapath, a Pod reaches the host's loopback interface only in 127.64.0.0/10. The testbed's CIDRs exclude this IP.
const PEER_LOOPBACK_IP: Ipv4Addr = Ipv4Addr::new(127, 99, 0, 1);

/// The subcommand that runs a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A server and a node.
    Up,
    /// A server without a node.
    Server,
}

/// The network in which a benchmark starts its processes.
pub struct Testbed<'a> {
    arguments: &'a Arguments,
    /// The namespace of outside clients. The userspace datapath has none.
    pub outside: Option<Network>,
}

/// Runs `work` on a thread of its own, in new network namespaces if the datapath is the kernel's.
pub fn with_testbed(
    arguments: &Arguments,
    work: impl AsyncFnOnce(&Testbed<'_>) -> Result<(), BenchError> + Send,
) -> Result<(), BenchError> {
    let kernel = arguments.has_kernel_datapath();
    on_new_thread(async || {
        let outside = if kernel { Some(enter_node_namespace().await?) } else { None };
        work(&Testbed { arguments, outside }).await
    })
}

/// Runs `work` against a new single-node cluster.
pub fn with_new_cluster(
    arguments: &Arguments,
    work: impl AsyncFnOnce(&Cluster) -> Result<(), BenchError> + Send,
) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| testbed.run(Role::Up, &[], work).await)
}

/// Runs `work` against the existing cluster if the command line selects one, and otherwise against a new one.
pub fn with_any_cluster(
    arguments: &Arguments,
    work: impl AsyncFnOnce(&Cluster) -> Result<(), BenchError> + Send,
) -> Result<(), BenchError> {
    if !arguments.use_existing_cluster {
        return with_new_cluster(arguments, work);
    }

    on_new_thread(async || {
        let processes = Processes::Named(arguments.process.clone());
        let cluster = Cluster::connect(arguments.kubeconfig.clone(), processes).await?;
        let result = cluster.explained(work(&cluster).await).await;
        result.and(cluster.delete_namespace().await)
    })
}

/// The runtime has one thread, so that the client takes at most one core from the cluster.
pub fn on_new_thread<T: Send>(work: impl AsyncFnOnce() -> Result<T, BenchError> + Send) -> Result<T, BenchError> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(BenchError::file("the async runtime"))?.block_on(work())
    };
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Creates both namespaces, moves the calling thread into the node's, and returns the other.
async fn enter_node_namespace() -> Result<Network, BenchError> {
    let failed = |error| {
        BenchError::Other(format!(
            "failed to set up a network namespace: {error}; run as root or pass --datapath userspace"
        ))
    };
    let node = Network::new().map_err(failed)?;
    let outside = Network::new().map_err(failed)?;

    let up = |ip| format!("ip link set lo up; ip address add {ip}/24 dev eth0; ip link set eth0 up");
    let link = format!("ip link add eth0 type veth peer name eth0 netns {}", outside.path());
    shell(&node, format!("{link}; {}; ip route add default via {OUTSIDE_IP}", up(NODE_IP))).await?;
    shell(&outside, up(OUTSIDE_IP)).await?;

    node.enter().map_err(failed)?;
    Ok(outside)
}

/// Runs a shell script in `network`.
pub async fn shell(network: &Network, script: String) -> Result<(), BenchError> {
    command::output(Command::from(network.command("sh")).args(["-ec", &script])).await.map(drop)
}

/// Returns a loopback address whose port is currently free.
pub fn free_address() -> Result<SocketAddr, BenchError> {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).map_err(BenchError::file("127.0.0.1:0"))
}

/// Returns a free local address that the node can reach. Connecting a UDP socket only selects the route.
pub async fn address_facing(cluster: &Cluster) -> Result<SocketAddr, BenchError> {
    let node = cluster.node_ip().await?;
    let socket = UdpSocket::bind("0.0.0.0:0").map_err(BenchError::file("a socket"))?;
    socket.connect((node, 1)).and_then(|()| socket.local_addr()).map_err(BenchError::file("a socket"))
}

/// Returns a free local address that Pods can reach.
pub async fn address_for_pods(cluster: &Cluster) -> Result<SocketAddr, BenchError> {
    let mut address = address_facing(cluster).await?;
    if address.ip().is_loopback() {
        address.set_ip(PEER_LOOPBACK_IP.into());
    }
    Ok(address)
}

impl Testbed<'_> {
    /// Starts Coracle with additional `flags`, runs `work` against it, and stops it.
    pub async fn run(
        &self,
        role: Role,
        flags: &[&str],
        work: impl AsyncFnOnce(&Cluster) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        self.run_cluster(role, flags, 1, work).await
    }

    /// Like [`Self::run`], with `servers` servers. The first one is also the only node, and the client's endpoint.
    pub async fn run_with_servers(
        &self,
        servers: u16,
        work: impl AsyncFnOnce(&Cluster) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        self.run_cluster(Role::Up, &[], servers, work).await
    }

    async fn run_cluster(
        &self,
        role: Role,
        flags: &[&str],
        servers: u16,
        work: impl AsyncFnOnce(&Cluster) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        let dir = self.arguments.temp_dir()?;
        let data_dir = dir.path().join("data");
        let (log, log_file) = Log::create(self.arguments, dir.path(), "coracle")?;
        let address = self.listen_address(0)?;
        let mut command = self.command(role, address);
        command.args(flags).arg("--data-dir").arg(&data_dir);
        let mut server = command::spawn_server(command, log_file.into()).await.map_err(|error| log.explain(error))?;

        let first_pid = server.id();
        let installation = Installation { binary: self.arguments.coracle.clone(), data_dir, log };
        let Installation { data_dir, log, .. } = &installation;
        let mut joined = Vec::new();
        let benchmark = async {
            for index in 1..servers {
                joined.push(self.join(index, address, data_dir, dir.path()).await?);
            }
            let processes =
                Processes::Trees(first_pid.into_iter().chain(joined.iter().filter_map(Child::id)).collect());
            progress(&format!(
                "started Coracle in {}: {processes}; log in {}",
                data_dir.display(),
                log.path().display()
            ));

            let mut cluster = Cluster::connect(Some(data_dir.join("admin.kubeconfig")), processes).await?;
            cluster.installation = Some(installation.clone());
            cluster.explained(work(&cluster).await).await
        };
        let mut result = tokio::select! {
            result = benchmark => result,
            status = server.wait() => {
                Err(BenchError::Other(format!("Coracle exited: {}", status.map_err(BenchError::file("coracle"))?)))
            }
        };

        // The node stops first, while the cluster still has a quorum.
        result = result.and(command::terminate(&mut server).await);
        for mut server in joined {
            result = result.and(server.kill().await.map_err(BenchError::file("coracle")));
        }
        result.map_err(|error| log.explain(error))
    }

    /// Starts server number `index` with its files in `dir`. It joins the server at `first`, whose data is in `first_data_dir`.
    async fn join(
        &self,
        index: u16,
        first: SocketAddr,
        first_data_dir: &Path,
        dir: &Path,
    ) -> Result<Child, BenchError> {
        let token = dir.join("token");
        command::create_token(&self.arguments.coracle, first_data_dir, "server", &token).await?;

        let name = format!("server-{index}");
        let (log, log_file) = Log::create(self.arguments, dir, &name)?;
        let mut command = self.command(Role::Server, self.listen_address(index)?);
        command.args(["--server-name", &name, "--join", &format!("https://{first}"), "--token-file"]).arg(token);
        command.arg("--data-dir").arg(dir.join(name));
        command::spawn_server(command, log_file.into()).await.map_err(|error| log.explain(error))
    }

    /// Returns the API address for server number `index`.
    fn listen_address(&self, index: u16) -> Result<SocketAddr, BenchError> {
        if self.outside.is_some() { Ok((NODE_IP, API_PORT + index).into()) } else { free_address() }
    }

    fn command(&self, role: Role, listen: SocketAddr) -> Command {
        let mut command = Command::new(&self.arguments.coracle);
        match role {
            // On a nearly full disk, imported images would be collected before their Pods start.
            Role::Up => command.args(["up", "--node-name", "node", "--image-gc-high-threshold", "100"]),
            Role::Server => command.arg("server"),
        };
        command.args(["--listen", &listen.to_string()]);

        if self.outside.is_some() {
            command.args(["--datapath", "kernel"]);
            return command;
        }

        // The loopback interface is shared with other clusters, so avoid the default ports and CIDRs.
        let octet = 100 + std::process::id() % 14 * 2;
        command.args(["--cluster-cidr", &format!("127.{octet}.0.0/16")]);
        command.args(["--service-cidr", &format!("127.{}.0.0/16", octet + 1)]);
        if role == Role::Up {
            command.args(["--kubelet-listen", "127.0.0.1:0"]);
        }
        command
    }
}
