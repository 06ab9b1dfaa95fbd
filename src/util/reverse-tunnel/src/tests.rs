//! Tests of tunnels over in-memory transports.

use std::{io, net::SocketAddr, sync::Arc};

use futures::FutureExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::TcpListener,
    task::JoinHandle,
};

use super::*;

const TRANSPORT_BYTES: usize = 4096;

/// Starts a server that sends `greeting`, and then echoes its input.
async fn target(greeting: u8) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = stream.into_split();
                writer.write_u8(greeting).await?;
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
    });
    address
}

/// Opens the tunnel of the client `site`, and returns the tasks of its client and its server.
fn connect(tunnels: &Arc<Tunnels>, target: SocketAddr) -> [JoinHandle<hyper::Result<()>>; 2] {
    let (client, server) = duplex(TRANSPORT_BYTES);
    let tunnels = tunnels.clone();
    let mut registered = async move { tunnels.register("site", Box::new(server)).await }.boxed();
    // The handshake waits for no response, so the first poll registers the tunnel.
    assert!((&mut registered).now_or_never().is_none());
    [tokio::spawn(serve(Box::new(client), target)), tokio::spawn(registered)]
}

async fn open(tunnels: &Tunnels, greeting: u8) -> Box<dyn Stream> {
    let mut stream = tunnels.open("site").await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), greeting);
    stream
}

/// Echoes several windows of data, and half-closes the connection.
async fn assert_echoes(stream: Box<dyn Stream>) {
    let sent: Vec<u8> = (0..=250).cycle().take(4 * STREAM_WINDOW_BYTES as usize).collect();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut received = Vec::new();
    let send = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };

    tokio::try_join!(send, reader.read_to_end(&mut received)).unwrap();
    assert!(received == sent);
}

fn peer_of(servers: Vec<Arc<Tunnels>>) -> Tunnels {
    let dial = |server: Arc<Tunnels>| async move {
        let (near, far) = duplex(TRANSPORT_BYTES);
        tokio::spawn(async move { server.serve_peer(Box::new(far)).await });
        Ok(Box::new(near) as Box<dyn Stream>)
    };
    Tunnels::with_peers(Box::new(move || servers.iter().map(|server| dial(server.clone()).boxed()).collect()))
}

#[tokio::test]
async fn stalled_connections_delay_no_other() {
    let tunnels = Arc::new(Tunnels::default());
    connect(&tunnels, target(1).await);

    // Together, their unread echoes exceed HTTP/2's default connection window many times.
    let mut stalled = Vec::new();
    for _ in 0..16 {
        let mut stream = open(&tunnels, 1).await;
        stream.write_all(&vec![0; 2 * STREAM_WINDOW_BYTES as usize]).await.unwrap();
        stalled.push(stream);
    }

    assert_echoes(open(&tunnels, 1).await).await;
}

#[tokio::test]
async fn replaced_tunnel_closes_after_its_last_connection() {
    let tunnels = Arc::new(Tunnels::default());
    let [old_client, old_server] = connect(&tunnels, target(1).await);
    let old = open(&tunnels, 1).await;

    connect(&tunnels, target(2).await);
    old_server.await.unwrap().unwrap();
    assert_echoes(old).await;
    old_client.await.unwrap().ok();

    assert_echoes(open(&tunnels, 2).await).await;
}

#[tokio::test]
async fn broken_tunnel_is_removed() {
    let tunnels = Arc::new(Tunnels::default());
    let [client, server] = connect(&tunnels, target(1).await);
    let mut stream = open(&tunnels, 1).await;

    client.abort();
    server.await.unwrap().ok();

    assert!(stream.read_u8().await.is_err());
    assert_eq!(tunnels.open("site").await.err().unwrap().kind(), io::ErrorKind::NotConnected);
}

#[tokio::test]
async fn closed_target_refuses_the_connection() {
    let tunnels = Arc::new(Tunnels::default());
    connect(&tunnels, SocketAddr::from(([127, 0, 0, 1], 0)));

    assert_eq!(tunnels.open("site").await.err().unwrap().kind(), io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn client_is_reached_through_another_server_despite_a_stale_tunnel() {
    let connected = Arc::new(Tunnels::default());
    connect(&connected, target(1).await);
    let tunnels = peer_of(vec![Arc::default(), connected]);

    assert_echoes(open(&tunnels, 1).await).await;
    assert!(tunnels.open("other").await.is_err());

    let (_silent, transport) = duplex(TRANSPORT_BYTES);
    tokio::select! {
        biased;
        result = tunnels.register("site", Box::new(transport)) => panic!("{result:?}"),
        stream = open(&tunnels, 1) => assert_echoes(stream).await,
    }
}
