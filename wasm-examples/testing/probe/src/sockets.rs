//! The socket subcommands. Each prints one line per address, so that one run can try many.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
};

/// Runs `operation` on every address and prints `ADDRESS ok` or `ADDRESS ERROR-KIND`.
pub fn try_each(addresses: &[&str], operation: fn(SocketAddr) -> io::Result<()>) {
    for address in addresses {
        match operation(address.parse().expect("a socket address")) {
            Ok(()) => println!("{address} ok"),
            Err(error) => println!("{address} {:?}", error.kind()),
        }
    }
}

pub fn send_tcp(address: SocketAddr) -> io::Result<()> {
    TcpStream::connect(address)?.write_all(b"guest")
}

/// Sends a datagram from an unconnected socket and one from a connected socket.
pub fn send_udp(address: SocketAddr) -> io::Result<()> {
    let any: SocketAddr =
        if address.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let unconnected = UdpSocket::bind(any)?.send_to(b"guest", address);

    let socket = UdpSocket::bind(any)?;
    socket.connect(address)?;
    socket.send(b"guest").and(unconnected).map(drop)
}

/// Succeeds if either protocol can bind the address.
pub fn bind(address: SocketAddr) -> io::Result<()> {
    TcpListener::bind(address).map(drop).or_else(|_| UdpSocket::bind(address).map(drop))
}

/// Binds all addresses over TCP and UDP, then echoes one connection and one datagram on the first.
pub fn echo_once(addresses: &[&str]) -> io::Result<()> {
    let tcp = addresses.iter().map(TcpListener::bind).collect::<io::Result<Vec<_>>>()?;
    let udp = addresses.iter().map(UdpSocket::bind).collect::<io::Result<Vec<_>>>()?;
    for listener in &tcp {
        println!("listening on {}", listener.local_addr()?);
    }

    let mut buffer = [0; 64];
    let (mut connection, _) = tcp[0].accept()?;
    let length = connection.read(&mut buffer)?;
    connection.write_all(&buffer[..length])?;

    let (length, peer) = udp[0].recv_from(&mut buffer)?;
    udp[0].send_to(&buffer[..length], peer).map(drop)
}

/// Opens sockets of each kind (`tcp` or `udp`) until that fails. After closing them, a socket must open again.
pub fn exhaust(kinds: &[&str]) {
    // The heap cannot grow while sockets use up the memory limit.
    drop(std::hint::black_box(vec![1_u8; 1 << 20]));

    for kind in kinds {
        let open = |_| match *kind {
            "udp" => UdpSocket::bind("127.0.0.1:0").map(|socket| (None, Some(socket))),
            _ => TcpListener::bind("127.0.0.1:0").map(|socket| (Some(socket), None)),
        };
        let error = (0..900).map(open).collect::<io::Result<Vec<_>>>().err().map(|error| error.kind());
        match (error, open(0)) {
            (Some(error), Ok(_)) => println!("{kind} {error:?}, then ok"),
            other => println!("{kind} {other:?}"),
        }
    }
}
