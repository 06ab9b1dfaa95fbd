//! `wasi:tls` over a TCP connection to loopback.

use std::error::Error;

use wasip2::sockets::{
    instance_network::instance_network,
    network::{IpAddressFamily, IpSocketAddress, Ipv4SocketAddress},
    tcp_create_socket::create_tcp_socket,
};

use self::wasi::tls::types::ClientHandshake;

spin_sdk::wit_bindgen::generate!({
    runtime_path: "spin_sdk::wit_bindgen::rt",
    with: {
        "wasi:io/error@0.2.1": wasip2::io::error,
        "wasi:io/poll@0.2.1": wasip2::io::poll,
        "wasi:io/streams@0.2.1": wasip2::io::streams,
        "wasi:tls/types@0.2.0-draft": generate,
    },
});

/// Sends Redis's `QUIT`, and returns the reply.
pub fn exchange(port: u16, server_name: &str) -> Result<String, Box<dyn Error>> {
    let socket = create_tcp_socket(IpAddressFamily::Ipv4)?;
    socket.start_connect(
        &instance_network(),
        IpSocketAddress::Ipv4(Ipv4SocketAddress { port, address: (127, 0, 0, 1) }),
    )?;
    socket.subscribe().block();
    let (input, output) = socket.finish_connect()?;

    let handshake = ClientHandshake::finish(ClientHandshake::new(server_name, input, output));
    handshake.subscribe().block();
    let result = handshake.get().and_then(Result::ok).ok_or("the handshake has no result")?;
    let (_connection, input, output) = result.map_err(|error| error.to_debug_string())?;

    output.blocking_write_and_flush(b"QUIT\r\n")?;
    Ok(String::from_utf8(input.blocking_read(64)?)?)
}
