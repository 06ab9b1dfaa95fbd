//! The Wasm peer of the network tests. `tests/e2e/network/lab/protocol.rs` defines the protocol.

use std::{
    future::{pending, poll_fn},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    task::Poll,
};

use wasip3::{
    clocks::monotonic_clock::wait_for,
    sockets::types::{ErrorCode, TcpSocket, UdpSocket},
    wit_bindgen::{StreamReader, StreamResult, yield_async},
    wit_stream,
};

use crate::{Result, bind, bind_udp, connect, family, from_wasi, to_wasi};

/// Serves TCP and UDP on each port, in every IP family that the Pod has.
pub async fn serve(name: &str, ports: &[String]) -> Result {
    let name: &'static str = name.to_owned().leak();
    for port in ports {
        let port = port.parse().map_err(|_| ErrorCode::InvalidArgument)?;
        listen(name, (Ipv4Addr::UNSPECIFIED, port).into())?;
        if let Err(error) = listen(name, (Ipv6Addr::UNSPECIFIED, port).into()) {
            println!("not listening on IPv6: {error:?}");
        }
    }
    yield_async().await;
    pending().await
}

fn listen(name: &'static str, address: SocketAddr) -> Result {
    let (udp, listener) = (bind_udp(address)?, bind(address)?);
    let mut connections = listener.listen()?;

    wasip3::spawn(async move {
        let _listener = listener;
        while let Some(connection) = connections.next().await {
            wasip3::spawn(async move { drop(serve_connection(name, connection).await) });
            // wit-bindgen does not poll a spawned task until some task is woken.
            yield_async().await;
        }
    });
    wasip3::spawn(async move {
        loop {
            let Ok((request, client)) = udp.receive().await else { continue };
            let response = format!("{name} {:1$}", from_wasi(client).ip().to_string(), request.len());
            drop(udp.send(response.into_bytes(), Some(client)).await);
        }
    });
    Ok(())
}

async fn serve_connection(name: &str, connection: TcpSocket) -> Result {
    let client: IpAddr = from_wasi(connection.get_remote_address()?).ip();
    let (input, _received) = connection.receive();
    let (mut output, data) = wit_stream::new();
    let sent = connection.send(data);

    let mut lines = Lines { input, buffer: Vec::new() };
    while let Some(line) = lines.next().await {
        let response = match line.split(' ').collect::<Vec<_>>()[..] {
            ["hello", ..] => format!("{name} {client}\n"),
            ["bytes", count] => "x".repeat(count.parse().unwrap_or(0)) + "\n",
            ["probe", protocol, target, timeout_ms, host] => {
                let (target, timeout_ms) = (crate::parse(target), timeout_ms.parse().unwrap_or(0));
                let outcome = match timeout(timeout_ms, probe(protocol, target, host)).await {
                    Some(Ok(response)) => format!("reached {}", response.trim()),
                    Some(Err(error)) => format!("rejected {error:?}"),
                    None => "timeout".to_owned(),
                };
                outcome + "\n"
            }
            ["GET", ..] => {
                let mut body = format!("{name} {client}");
                while let Some(header) = lines.next().await.filter(|header| !header.is_empty()) {
                    body.extend(header.to_lowercase().strip_prefix("x-forwarded-for:"));
                }
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}\n", body.len() + 1)
            }
            _ => break,
        };
        output.write_all(response.into_bytes()).await;
    }

    drop(output);
    sent.await
}

async fn probe(protocol: &str, target: SocketAddr, host: &str) -> Result<String> {
    if protocol == "udp" {
        let socket = UdpSocket::create(family(target))?;
        socket.connect(to_wasi(target))?;
        socket.send(b"hello".to_vec(), None).await?;
        return Ok(String::from_utf8_lossy(&socket.receive().await?.0).into_owned());
    }

    let connection = connect(target).await?;
    let (input, _received) = connection.receive();
    let (mut output, data) = wit_stream::new();
    let _sent = connection.send(data);
    let mut lines = Lines { input, buffer: Vec::new() };

    if protocol == "http" {
        output.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").into_bytes()).await;
        let status = lines.next().await.ok_or(ErrorCode::ConnectionReset)?;
        if !status.starts_with("HTTP/1.1 200") {
            return Err(ErrorCode::Other(Some(status)));
        }
        while lines.next().await.is_some_and(|header| !header.is_empty()) {}
    } else {
        output.write_all(b"hello\n".to_vec()).await;
    }
    lines.next().await.ok_or(ErrorCode::ConnectionReset)
}

async fn timeout<T>(milliseconds: u64, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut timer) = (pin!(work), pin!(wait_for(milliseconds * 1_000_000)));
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| None),
    })
    .await
}

struct Lines {
    input: StreamReader<u8>,
    buffer: Vec<u8>,
}

impl Lines {
    async fn next(&mut self) -> Option<String> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..].iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=searched + end).collect();
                return Some(String::from_utf8_lossy(&line).trim_end().to_owned());
            }

            searched = self.buffer.len();
            let (result, bytes) = self.input.read(Vec::with_capacity(1 << 16)).await;
            if bytes.is_empty() && !matches!(result, StreamResult::Complete(_)) {
                return None;
            }
            self.buffer.extend(bytes);
        }
    }
}
