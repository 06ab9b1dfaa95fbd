//! One HTTP/1.1 request on a connection of its own.
//!
//! The caller connects, with TLS if it needs it, and sets the `Host` header. Dropping a future or a response closes the
//! connection, so a timeout around the dial and the request releases everything.

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The reason that a response was not received in full.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The request could not be sent, or the response's head is missing or malformed.
    #[error(transparent)]
    Request(#[from] hyper::Error),
    /// The body exceeds this number of bytes.
    #[error("response body exceeds {0} bytes")]
    TooLarge(usize),
    /// The body ended early or is malformed.
    #[error(transparent)]
    Body(BoxError),
}

/// Sends `request` and returns once the response's head has arrived. The body streams, and a response with status 101 can be
/// passed to [`hyper::upgrade::on`].
pub async fn send<S, B>(stream: S, request: Request<B>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;

    // The task ends with the exchange, whose response or body also reports its errors.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "HTTP connection failed");
        }
    });
    sender.send_request(request).await
}

/// Like [`send`], and reads a body of at most `limit` bytes.
pub async fn fetch<S, B>(stream: S, request: Request<B>, limit: usize) -> Result<Response<Bytes>, FetchError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (head, body) = send(stream, request).await?.into_parts();
    Ok(Response::from_parts(head, read_body(body, limit).await?))
}

/// Reads a response body of at most `limit` bytes.
pub async fn read_body(body: Incoming, limit: usize) -> Result<Bytes, FetchError> {
    match Limited::new(body, limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(FetchError::TooLarge(limit)),
        Err(error) => Err(FetchError::Body(error)),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\n\r\n";

    fn request() -> Request<Empty<Bytes>> {
        Request::new(Empty::new())
    }

    async fn read_request(server: &mut DuplexStream) {
        let mut received = [0; REQUEST.len()];
        server.read_exact(&mut received).await.unwrap();
        assert_eq!(received, REQUEST);
    }

    /// Connects to a server that sends `response` and closes the connection.
    fn responding(response: &'static str) -> DuplexStream {
        let (client, mut server) = duplex(1024);
        tokio::spawn(async move {
            read_request(&mut server).await;
            server.write_all(response.as_bytes()).await.unwrap();
        });
        client
    }

    #[tokio::test]
    async fn body_is_read_up_to_the_limit() {
        let response = "HTTP/1.1 404 Not Found\r\ncontent-length: 4\r\n\r\ngone";

        let fetched = fetch(responding(response), request(), 4).await.unwrap();
        assert_eq!(fetched.status(), 404);
        assert_eq!(fetched.body(), "gone");
        assert!(matches!(fetch(responding(response), request(), 3).await, Err(FetchError::TooLarge(3))));
    }

    #[tokio::test]
    async fn truncated_body_is_an_error() {
        let stream = responding("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart");
        assert!(matches!(fetch(stream, request(), 100).await, Err(FetchError::Body(_))));
    }

    #[tokio::test]
    async fn response_can_be_upgraded() {
        let stream = responding("HTTP/1.1 101 Switching Protocols\r\nupgrade: test\r\n\r\nraw");
        let response = send(stream, request()).await.unwrap();

        let mut text = String::new();
        TokioIo::new(hyper::upgrade::on(response).await.unwrap()).read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "raw");
    }

    #[tokio::test]
    async fn cancelled_request_closes_the_connection() {
        let (client, mut server) = duplex(1024);
        tokio::select! {
            _ = send(client, request()) => panic!("the server has not responded"),
            () = read_request(&mut server) => {}
        }

        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    }
}
