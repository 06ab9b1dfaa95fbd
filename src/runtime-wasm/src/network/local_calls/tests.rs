use std::{io::ErrorKind, os::fd::OwnedFd, time::Duration};

use component_base::OsEntropy;
use proptest::prelude::*;
use rustix::net::sockopt::set_socket_linger;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::*;

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 32, 0, 2], port))
}

async fn connect_tcp() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
    let client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a connection");
    (client, listener.accept().await.expect("a connection").0)
}

async fn connect() -> (Arc<Socket>, Arc<Socket>) {
    let (client, server) = connect_tcp().await;
    (Socket::new(client), Socket::new(server))
}

fn response(offer: &Offer) -> HeaderMap {
    let mut headers = HeaderMap::new();
    offer.add_to(&mut headers);
    headers
}

#[tokio::test]
async fn offer_splices_only_the_connection_that_it_arrives_on() {
    let calls = LocalCalls::new(Arc::new(OsEntropy));
    let ((client, server), (other_client, _other_server)) = (connect().await, connect().await);
    let (caller, _same_source) = (calls.register(&client, address(1)), calls.register(&other_client, address(1)));
    let offer = calls.offer(&server, "[::ffff:10.32.0.2]:1".parse().expect("an address")).expect("an offer");
    let mut headers = response(&offer);

    take_offer(&mut headers, Some(&caller));

    assert!(headers.is_empty());
    assert_eq!([&client, &server, &other_client].map(|socket| socket.is_spliced()), [true, true, false]);
}

#[tokio::test]
async fn forwarded_guessed_and_withdrawn_tokens_are_ignored() {
    let calls = LocalCalls::new(Arc::new(OsEntropy));
    let ((client, server), (other_client, _other_server)) = (connect().await, connect().await);
    let (caller, other) = (calls.register(&client, address(1)), calls.register(&other_client, address(2)));
    let offer = calls.offer(&server, address(1)).expect("an offer");
    let mut withdrawn = response(&offer);

    take_offer(&mut response(&offer), Some(&other));
    take_offer(&mut HeaderMap::from_iter([(OFFER_HEADER, HeaderValue::from_static("guess"))]), Some(&caller));
    drop(offer);
    take_offer(&mut withdrawn, Some(&caller));

    assert_eq!([&client, &server, &other_client].map(|socket| socket.is_spliced()), [false; 3]);
}

#[tokio::test]
async fn address_gets_offers_until_its_last_connection_closes() {
    let (calls, (client, server)) = (LocalCalls::new(Arc::new(OsEntropy)), connect().await);
    let (first, second) = (calls.register(&client, address(1)), calls.register(&client, address(1)));
    assert!(calls.offer(&server, address(2)).is_none());

    drop(first);
    assert!(calls.offer(&server, address(1)).is_some());

    drop(second);
    assert!(calls.offer(&server, address(1)).is_none());
    assert!(calls.callers.lock().is_empty() && calls.offers.lock().is_empty());
}

#[tokio::test]
async fn spliced_connection_bypasses_tcp_and_fails_when_tcp_is_reset() {
    let ((client, peer), (server, _server_peer)) = (connect_tcp().await, connect_tcp().await);
    let (client, server) = (Socket::new(client), Socket::new(server));
    Socket::splice(&client, &server);
    let (mut client, mut server) = (SocketIo(client), SocketIo(server));

    server.write_u8(7).await.expect("write");
    assert_eq!(client.read_u8().await.expect("read"), 7);

    let peer = OwnedFd::from(peer.into_std().expect("a socket"));
    set_socket_linger(&peer, Some(Duration::ZERO)).expect("set SO_LINGER");
    drop(peer);
    assert_eq!(client.read_u8().await.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

/// Sends `chunks` to an echo server, splices before chunk number `splice_at`, and returns the echo.
async fn echo(chunks: &[Vec<u8>], splice_at: usize) -> Vec<u8> {
    let (client, server) = connect().await;
    let (mut writer, mut reader) = (SocketIo(client.clone()), SocketIo(client.clone()));
    let (mut server_reader, mut server_writer) = (SocketIo(server.clone()), SocketIo(server.clone()));
    let serve = tokio::spawn(async move {
        tokio::io::copy(&mut server_reader, &mut server_writer).await?;
        server_writer.shutdown().await
    });
    let receive = tokio::spawn(async move {
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.map(|_| received)
    });

    for (index, chunk) in chunks.iter().enumerate() {
        if index == splice_at {
            Socket::splice(&client, &server);
        }
        writer.write_all(chunk).await.expect("write");
        if chunk.len() % 2 == 0 {
            tokio::task::yield_now().await;
        }
    }
    writer.shutdown().await.expect("shutdown");

    serve.await.expect("no panic").expect("echo");
    receive.await.expect("no panic").expect("read")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn splice_at_any_point_preserves_both_streams(
        lengths in prop::collection::vec(prop_oneof![1..100_usize, 1..600_000_usize], 1..8),
        splice_at in 0..8_usize,
    ) {
        let chunks = Vec::from_iter(lengths.into_iter().zip(0..).map(|(length, byte)| vec![byte; length]));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");

        prop_assert!(runtime.block_on(echo(&chunks, splice_at)) == chunks.concat());
    }
}
