//! Bidirectional copying between two connections, with half-close support.

use std::{io, pin::pin, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, copy_buf, sink, split};

/// Read buffer size per direction.
const BUFFER_BYTES: usize = 32 * 1024;
/// How long to wait for the client to close after the server has. Closing first could reset the connection and discard
/// the last data sent.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Copies in both directions until the server reaches EOF.
///
/// A client that half-closes keeps receiving. So does a client whose server has stopped reading, because the server may
/// respond before the request is complete.
///
/// # Errors
/// Fails if either connection breaks.
pub async fn relay(client: impl AsyncRead + AsyncWrite, server: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let ((from_client, mut to_client), (from_server, mut to_server)) = (split(client), split(server));
    let (mut from_client, mut from_server) = (buffered(from_client), buffered(from_server));
    {
        let mut upstream = pin!(async {
            copy_buf(&mut from_client, &mut to_server).await?;
            to_server.shutdown().await
        });
        let mut downstream = pin!(async {
            copy_buf(&mut from_server, &mut to_client).await?;
            to_client.shutdown().await
        });
        tokio::select! {
            result = &mut downstream => result?,
            result = &mut upstream => match result {
                Ok(()) => return downstream.await,
                Err(error) => tokio::time::timeout(LINGER_TIMEOUT, downstream).await.unwrap_or(Err(error))?,
            },
        }
    }
    let _ = tokio::time::timeout(LINGER_TIMEOUT, copy_buf(&mut from_client, &mut sink())).await;
    Ok(())
}

fn buffered<R: AsyncRead>(from: R) -> BufReader<R> {
    BufReader::with_capacity(BUFFER_BYTES, from)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn half_closed_client_still_receives_response() {
        let ((mut client, near), (mut server, far)) = (duplex(100), duplex(100));
        let relayed = tokio::spawn(relay(near, far));
        client.write_all(b"request").await.expect("write succeeds");
        client.shutdown().await.expect("half-close");
        let mut request = String::new();
        server.read_to_string(&mut request).await.expect("read succeeds");
        assert_eq!(request, "request");

        server.write_all(b"response").await.expect("write succeeds");
        drop(server);
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("read succeeds");
        assert_eq!(response, "response");
        relayed.await.expect("no panic").expect("no error");
    }

    #[tokio::test(start_paused = true)]
    async fn relay_times_out_client_that_never_closes() {
        let ((mut client, near), (server, far)) = (duplex(100), duplex(100));
        let relayed = tokio::spawn(relay(near, far));
        client.write_all(b"nobody reads this").await.expect("write succeeds");
        drop(server);
        relayed.await.expect("no panic").expect("no error");
        assert_eq!(client.read(&mut [0]).await.expect("EOF"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn early_response_to_partial_request_is_delivered() {
        // `select!` polls the two directions in random order.
        for _ in 0..32 {
            let ((mut client, near), (mut server, far)) = (duplex(100), duplex(100));
            client.write_all(b"the half of it").await.expect("write succeeds");
            server.write_all(b"too long").await.expect("write succeeds");
            drop(server);
            let relayed = tokio::spawn(relay(near, far));
            let mut response = String::new();
            client.read_to_string(&mut response).await.expect("read succeeds");
            assert_eq!(response, "too long");
            relayed.await.expect("no panic").expect("no error");
        }
    }
}
