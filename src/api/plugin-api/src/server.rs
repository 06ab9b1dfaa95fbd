//! A gRPC server for a Unix socket.

use std::{convert::Infallible, time::Duration};

use futures::FutureExt;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::UnixListener, task::JoinSet};
use tonic::{Status, body::Body, server::Grpc};
use tonic_prost::ProstCodec;

use crate::{Request, authority};

/// Delay after a failed `accept`, which usually means too many open files.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A call whose path is the [`Request::PATH`] of its method.
pub type Call = http::Request<Incoming>;
/// The response to a [`Call`].
pub type Reply = http::Response<Body>;

/// Passes each call to `route`. Dropping the future closes the connections.
pub async fn serve<F>(listener: &UnixListener, route: impl Fn(Call) -> F + Clone + Send + 'static) -> Infallible
where
    F: Future<Output = Reply> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_closed) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, _)) => {
                let (reader, writer) = stream.into_split();
                let stream = TokioIo::new(tokio::io::join(authority::replace(reader), writer));
                let route = route.clone();
                let service = service_fn(move |call| route(call).map(Ok::<_, Infallible>));
                connections.spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Decodes a call, and encodes the result of `method`.
pub async fn unary<R, F>(call: Call, method: impl Fn(R) -> F) -> Reply
where
    R: Request,
    F: Future<Output = Result<R::Response, Status>>,
{
    let service = tower::service_fn(move |request: tonic::Request<R>| {
        method(request.into_inner()).map(|result| result.map(tonic::Response::new))
    });
    Grpc::new(ProstCodec::default()).unary(service, call).await
}

/// Rejects a call of an unknown method.
pub fn unimplemented(call: &Call) -> Reply {
    Status::unimplemented(format!("unknown method {}", call.uri().path())).into_http()
}
