//! The gRPC server of the tests' kubelet plugins.

use std::{
    any::Any,
    convert::Infallible,
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
};

use futures::{FutureExt, Stream, StreamExt};
use plugin_api::Request;
use tokio::{net::UnixListener, runtime::Runtime};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Status, body::Body, codegen::http, server::Grpc, transport::Server};
use tonic_prost::ProstCodec;

pub type Call = http::Request<Body>;
pub type Reply = http::Response<Body>;

/// Dropping it closes the connections and removes the socket.
pub struct PluginServer {
    socket: PathBuf,
    pub runtime: Runtime,
}

impl PluginServer {
    pub fn start<F>(socket: &Path, route: impl Fn(Call) -> F + Clone + Send + 'static) -> Self
    where
        F: Future<Output = Reply> + Send + 'static,
    {
        fs::create_dir_all(socket.parent().expect("socket is in a directory")).expect("create directory");
        let runtime = Runtime::new().expect("start runtime");
        let listener = runtime.block_on(async { UnixListener::bind(socket) }).expect("bind socket");
        let service = tower::service_fn(move |call| route(call).map(Ok::<_, Infallible>));
        runtime.spawn(Server::builder().serve_with_incoming(service, UnixListenerStream::new(listener)));
        Self { socket: socket.to_owned(), runtime }
    }
}

impl Drop for PluginServer {
    fn drop(&mut self) {
        // The kubelet or the test may have removed it already.
        let _ = fs::remove_file(&self.socket);
    }
}

/// The requests that a plugin has received.
#[derive(Default)]
pub struct Requests(Mutex<Vec<Box<dyn Any + Send>>>);

impl Requests {
    /// Returns those of one method.
    pub fn of<R: Request + Clone>(&self) -> Vec<R> {
        self.0.lock().expect("no panic").iter().filter_map(|request| request.downcast_ref().cloned()).collect()
    }

    /// Records a unary call, and responds with the result of `method`.
    pub async fn serve<R: Request + Clone>(
        &self,
        call: Call,
        method: impl Fn(R) -> Result<R::Response, Status>,
    ) -> Reply {
        let service = tower::service_fn(|request: tonic::Request<R>| {
            self.0.lock().expect("no panic").push(Box::new(request.get_ref().clone()));
            std::future::ready(method(request.into_inner()).map(tonic::Response::new))
        });
        Grpc::new(ProstCodec::default()).unary(service, call).await
    }
}

/// Responds to a call with the stream that `messages` returns.
pub async fn stream<R, S>(call: Call, messages: impl Fn(R) -> S) -> Reply
where
    R: Request,
    S: Stream<Item = R::Response> + Send + 'static,
{
    let service = tower::service_fn(|request: tonic::Request<R>| {
        std::future::ready(Ok(tonic::Response::new(messages(request.into_inner()).map(Ok::<_, Status>).boxed())))
    });
    Grpc::new(ProstCodec::default()).server_streaming(service, call).await
}
