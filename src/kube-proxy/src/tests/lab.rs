//! A node with Pods and an external client, each in a network namespace. The test's thread is the node.

use std::{
    fs::{self, File},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    process::{self, Command},
    thread,
    time::Duration,
};

use cluster_network::DualStack;
use nix::sched::{CloneFlags, setns, unshare};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    time::timeout,
};

use super::{TIMEOUT, address, generators::NODE_IP};
use crate::Config;

/// The port of each host's server, which replies with the host's name and the client's IP.
pub const TARGET_PORT: u16 = 8080;
/// How long a connection must stay unanswered to count as dropped or held.
pub const SILENCE: Duration = Duration::from_millis(150);

pub struct Lab {
    pub config: Config,
    pub node: Host,
    /// Two Pods on the node, 10.32.0.5 and 10.32.0.6.
    pub a: Host,
    pub b: Host,
    /// A Pod that slices assign to another node, 10.32.1.5.
    pub far: Host,
    /// 192.168.10.100, with the node as its default gateway.
    pub outside: Host,
}

pub struct Host(File);

#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    pub server: String,
    /// The source IP that the server saw.
    pub client: String,
}

/// Moves this thread, and the threads and processes that it starts, to a new network namespace.
pub fn enter_new_namespace() {
    unshare(CloneFlags::CLONE_NEWNET).expect("create a network namespace");
    fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").expect("disable duplicate address detection");
    shell("ip link set lo up");
}

pub fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

impl Lab {
    /// Sets up what `node-network` and the runtime would. Masqueraded packets to Pods have the source 10.32.0.1.
    pub fn new() -> Self {
        enter_new_namespace();
        shell(&format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward
             echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
             ip link add host type bridge
             ip link set host up
             for ip in 10.32.0.1 169.254.1.1 {NODE_IP} fd00:32::1 fd00:10::1; do ip address add $ip dev host; done
             ip route add 10.96.0.0/16 dev host src {NODE_IP}
             ip route add 192.0.2.0/24 dev host src {NODE_IP}
             ip route add fd00:96::/112 dev host
             nft 'add table inet node; add chain inet node postrouting {{ type nat hook postrouting priority 100; }}
                  add rule inet node postrouting meta mark & 0x4000 != 0 masquerade'"
        ));

        let cidrs = |ipv4: &str, ipv6: &str| DualStack { ipv4: ipv4.parse().expect("a CIDR"), ipv6: ipv6.parse().ok() };
        Self {
            config: super::config(
                NODE_IP,
                cidrs("10.32.0.0/12", "fd00:32::/48"),
                cidrs("10.96.0.0/16", "fd00:96::/112"),
            ),
            node: Host::current(),
            a: Host::attach("a", "10.32.0.5", "fd00:32::5"),
            b: Host::attach("b", "10.32.0.6", "fd00:32::6"),
            far: Host::attach("far", "10.32.1.5", "fd00:32:0:1::5"),
            outside: Host::attach("outside", "192.168.10.100", "fd00:10::100"),
        }
    }
}

impl Host {
    fn current() -> Self {
        Self(File::open("/proc/thread-self/ns/net").expect("open the namespace"))
    }

    fn attach(name: &'static str, ipv4: &str, ipv6: &str) -> Self {
        let create = || {
            enter_new_namespace();
            Self::current()
        };
        let host = thread::spawn(create).join().expect("create the host");

        let (link, namespace) = (format!("to-{name}"), format!("/proc/{}/fd/{}", process::id(), host.0.as_raw_fd()));
        shell(&format!(
            "ip link add {link} up type veth peer name eth0 netns {namespace}
             ip address add fe80::1/64 dev {link}
             for ip in {ipv4} {ipv6}; do ip route add $ip dev {link}; done"
        ));
        host.enter(|| {
            shell(&format!(
                "ip link set eth0 up
                 for ip in {ipv4} {ipv6}; do ip address add $ip dev eth0; done
                 ip route add default via 169.254.1.1 dev eth0 onlink
                 ip route add default via fe80::1 dev eth0"
            ))
        });
        host.serve(name, &format!("[::]:{TARGET_PORT}"));
        host
    }

    /// Runs `action` in the host's namespace. Sockets that it opens stay there.
    pub fn enter<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let run = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).expect("enter the namespace");
            action()
        };
        thread::scope(|scope| scope.spawn(run).join().expect("no panic"))
    }

    /// Starts a TCP and a UDP server.
    pub fn serve(&self, name: &'static str, on: &str) {
        let listener = self.enter(|| std::net::TcpListener::bind(on)).expect("listen");
        listener.set_nonblocking(true).expect("set O_NONBLOCK");
        let (listener, socket) = (TcpListener::from_std(listener).expect("register"), self.bind_udp(on));

        let reply = move |client: SocketAddr| format!("{name} {}", client.ip().to_canonical());
        tokio::spawn(async move {
            let mut buffer = [0; 16];
            loop {
                tokio::select! {
                    Ok((mut stream, client)) = listener.accept() => drop(stream.write_all(reply(client).as_bytes()).await),
                    Ok((_, client)) = socket.recv_from(&mut buffer) => drop(socket.send_to(reply(client).as_bytes(), client).await),
                }
            }
        });
    }

    pub async fn connect(&self, to: &str) -> io::Result<TcpStream> {
        let to = address(to);
        self.enter(|| if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() })?.connect(to).await
    }

    pub async fn try_tcp(&self, to: &str) -> io::Result<Reply> {
        let mut text = String::new();
        let exchange = async { self.connect(to).await?.read_to_string(&mut text).await };
        timeout(TIMEOUT, exchange).await??;
        Ok(Reply::parse(&text))
    }

    pub async fn tcp(&self, to: &str) -> Reply {
        self.try_tcp(to).await.unwrap_or_else(|error| panic!("TCP to {to}: {error}"))
    }

    pub async fn is_rejected(&self, to: &str) -> bool {
        self.try_tcp(to).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub async fn is_dropped(&self, to: &str) -> bool {
        timeout(SILENCE, self.connect(to)).await.is_err()
    }

    /// Returns a socket whose datagrams are one flow.
    pub async fn udp_flow(&self, to: &str) -> UdpSocket {
        let any = if address(to).is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
        let socket = self.bind_udp(&SocketAddr::new(any, 0).to_string());
        socket.connect(address(to)).await.expect("connect");
        socket
    }

    pub async fn udp(&self, to: &str) -> Reply {
        query(&self.udp_flow(to).await, TIMEOUT).await.unwrap_or_else(|error| panic!("UDP to {to}: {error}"))
    }

    fn bind_udp(&self, on: &str) -> UdpSocket {
        let socket = self.enter(|| std::net::UdpSocket::bind(on)).expect("bind");
        socket.set_nonblocking(true).expect("set O_NONBLOCK");
        UdpSocket::from_std(socket).expect("register")
    }
}

pub async fn query(flow: &UdpSocket, limit: Duration) -> io::Result<Reply> {
    let mut buffer = [0; 64];
    flow.send(b"query").await?;
    let length = timeout(limit, flow.recv(&mut buffer)).await??;
    Ok(Reply::parse(&String::from_utf8_lossy(&buffer[..length])))
}

impl Reply {
    pub fn new(server: &str, client: &str) -> Self {
        Self { server: server.to_owned(), client: client.to_owned() }
    }

    fn parse(text: &str) -> Self {
        let (server, client) = text.split_once(' ').expect("a name and an IP");
        Self::new(server, client)
    }
}
