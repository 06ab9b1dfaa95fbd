//! A WASI 0.3 command for tests of `wasi:sockets`. The first argument selects a behaviour; see `run`.

mod peer;

use std::{
    any::Any,
    env,
    hint::black_box,
    net::{IpAddr, SocketAddr},
};

use wasip3::{
    sockets::{
        ip_name_lookup::resolve_addresses,
        types::{
            ErrorCode, IpAddress, IpAddressFamily, IpSocketAddress, Ipv4SocketAddress, Ipv6SocketAddress, TcpSocket,
            UdpSocket,
        },
    },
    wit_stream,
};

type Result<T = (), E = ErrorCode> = std::result::Result<T, E>;

/// Ends `exhaust` if the host has no limit.
const ATTEMPTS_MAX: usize = 900;

struct Probe;

wasip3::cli::command::export!(Probe);

impl wasip3::exports::cli::run::Guest for Probe {
    async fn run() -> Result<(), ()> {
        let args: Vec<String> = env::args().skip(1).collect();
        let (subcommand, operands) = args.split_first().ok_or(())?;
        if subcommand == "peer" {
            let (name, ports) = operands.split_first().ok_or(())?;
            return peer::serve(name, ports).await.map_err(|error| eprintln!("{error:?}"));
        }
        if subcommand == "echo-once" {
            let addresses: Vec<SocketAddr> = operands.iter().map(|operand| parse(operand)).collect();
            return echo_once(&addresses).await.map_err(|error| eprintln!("{error:?}"));
        }

        for operand in operands {
            let result = match subcommand.as_str() {
                "bind" => bind(parse(operand)).map(|_| "ok".to_owned()),
                "send-tcp" => connect(parse(operand)).await.map(|_| "ok".to_owned()),
                "send-udp" => send_udp(parse(operand)).await.map(|()| "ok".to_owned()),
                "loopback" => loopback(parse(operand)).await,
                "listen-unbound" => listen_unbound(parse(operand)),
                "resolve" => Ok(resolve(operand).await),
                "exhaust" => exhaust(operand).await,
                _ => return Err(()),
            };
            println!("{operand} {}", result.unwrap_or_else(|error| format!("{error:?}")));
        }
        Ok(())
    }
}

fn bind(address: SocketAddr) -> Result<TcpSocket> {
    let socket = TcpSocket::create(family(address))?;
    socket.bind(to_wasi(address))?;
    Ok(socket)
}

fn bind_udp(address: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::create(family(address))?;
    socket.bind(to_wasi(address))?;
    Ok(socket)
}

async fn connect(address: SocketAddr) -> Result<TcpSocket> {
    let socket = TcpSocket::create(family(address))?;
    socket.connect(to_wasi(address)).await?;
    Ok(socket)
}

async fn send_udp(address: SocketAddr) -> Result {
    UdpSocket::create(family(address))?.send(b"probe".to_vec(), Some(to_wasi(address))).await
}

/// Listens without a bind, in the family of `address`, and returns the local IP.
fn listen_unbound(address: SocketAddr) -> Result<String> {
    let socket = TcpSocket::create(family(address))?;
    let _connections = socket.listen()?;
    Ok(from_wasi(socket.get_local_address()?).ip().to_string())
}

/// Connects to itself at `address` over TCP and UDP, and returns the distinct IPs that the sockets report.
async fn loopback(address: SocketAddr) -> Result<String> {
    let listener = bind(address)?;
    let mut connections = listener.listen()?;
    let client = connect(from_wasi(listener.get_local_address()?)).await?;
    let server = connections.next().await.ok_or(ErrorCode::ConnectionAborted)?;

    let (udp_server, udp_client) = (bind_udp(address)?, UdpSocket::create(family(address))?);
    udp_client.connect(udp_server.get_local_address()?)?;
    udp_client.send(vec![1], None).await?;
    let (_, udp_source) = udp_server.receive().await?;

    let pairs = [
        (client.get_local_address()?, server.get_remote_address()?),
        (client.get_remote_address()?, server.get_local_address()?),
        (udp_client.get_local_address()?, udp_source),
        (udp_client.get_remote_address()?, udp_server.get_local_address()?),
    ];
    let mut ips = Vec::new();
    for (one, other) in pairs {
        assert_eq!(from_wasi(one), from_wasi(other));
        ips.push(from_wasi(one).ip().to_string());
    }

    ips.dedup();
    Ok(ips.join(" "))
}

/// Binds all addresses, and echoes one TCP message and one datagram on the first.
async fn echo_once(addresses: &[SocketAddr]) -> Result {
    let tcp = addresses.iter().copied().map(bind).collect::<Result<Vec<_>>>()?;
    let udp = addresses.iter().copied().map(bind_udp).collect::<Result<Vec<_>>>()?;
    let mut connections = tcp.iter().map(TcpSocket::listen).collect::<Result<Vec<_>>>()?;
    for listener in &tcp {
        println!("listening on {}", from_wasi(listener.get_local_address()?));
    }

    let connection = connections[0].next().await.ok_or(ErrorCode::ConnectionAborted)?;
    let (mut input, _received) = connection.receive();
    let (_, message) = input.read(Vec::with_capacity(64)).await;
    let (mut output, data) = wit_stream::new();
    let sent = connection.send(data);
    output.write_all(message).await;
    drop(output);
    sent.await?;

    let (datagram, peer) = udp[0].receive().await?;
    udp[0].send(datagram, Some(peer)).await
}

async fn resolve(name: &str) -> String {
    match resolve_addresses(name.to_owned()).await.as_deref() {
        Ok([IpAddress::Ipv4(ip), ..]) => IpAddr::from(<[u8; 4]>::from(*ip)).to_string(),
        other => format!("{other:?}"),
    }
}

/// Holds descriptors of one kind until that fails, and returns the error. After releasing them, a socket must open again.
async fn exhaust(kind: &str) -> Result<String> {
    // The heap cannot grow while sockets use up the memory limit.
    drop(black_box(vec![1_u8; 1 << 20]));
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let listener = bind(any)?;
    let (mut connections, address) = (listener.listen()?, from_wasi(listener.get_local_address()?));

    let mut open = async || -> Result<Box<dyn Any>> {
        Ok(match kind {
            "udp" => Box::new(bind_udp(any)?) as Box<dyn Any>,
            "listen-streams" => Box::new(bind(any)?.listen()?),
            "receive-streams" => {
                // Leaves room for the accepted socket.
                drop((bind(any)?, bind(any)?));
                let client = connect(address).await?;
                Box::new((client.receive(), connections.next().await.map(|server| server.receive())))
            }
            _ => Box::new(bind(any)?),
        })
    };

    let (mut held, mut outcome) = (Vec::new(), "unlimited".to_owned());
    while held.len() < ATTEMPTS_MAX {
        match open().await {
            Ok(handle) => held.push(handle),
            Err(error) => {
                outcome = format!("{error:?}");
                break;
            }
        }
    }

    drop(held);
    // The host releases the descriptors of dropped streams asynchronously.
    wasip3::clocks::monotonic_clock::wait_for(1_000_000).await;
    bind(any).map(|_| format!("{outcome}, then ok"))
}

fn parse(address: &str) -> SocketAddr {
    address.parse().expect("a socket address")
}

fn family(address: SocketAddr) -> IpAddressFamily {
    if address.is_ipv4() { IpAddressFamily::Ipv4 } else { IpAddressFamily::Ipv6 }
}

fn to_wasi(address: SocketAddr) -> IpSocketAddress {
    let port = address.port();
    match address.ip() {
        IpAddr::V4(ip) => IpSocketAddress::Ipv4(Ipv4SocketAddress { port, address: ip.octets().into() }),
        IpAddr::V6(ip) => {
            IpSocketAddress::Ipv6(Ipv6SocketAddress { port, address: ip.segments().into(), flow_info: 0, scope_id: 0 })
        }
    }
}

fn from_wasi(address: IpSocketAddress) -> SocketAddr {
    match address {
        IpSocketAddress::Ipv4(address) => (<[u8; 4]>::from(address.address), address.port).into(),
        IpSocketAddress::Ipv6(address) => (<[u16; 8]>::from(address.address), address.port).into(),
    }
}
