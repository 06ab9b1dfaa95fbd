//! An HTTP server that records its requests, for downloads and for APIs that have no packaged server.

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
    thread,
};

use axum::{
    Router,
    body::Bytes,
    http::{Request, StatusCode, request::Parts},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Serves HTTP/1.1 and h2c on loopback from its own thread, until it is dropped.
pub struct RecordingServer {
    /// The listening address.
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<Request<Bytes>>>>,
    _stop: oneshot::Sender<()>,
}

impl RecordingServer {
    /// Responds with the body that `respond` returns for a path, or else with 404.
    ///
    /// # Panics
    /// Panics if the server cannot start.
    pub fn start(respond: impl Fn(&str) -> Option<Vec<u8>> + Clone + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind loopback");
        listener.set_nonblocking(true).expect("set option");
        let (stop, stopped) = oneshot::channel();
        let server =
            Self { address: listener.local_addr().expect("local address"), requests: Arc::default(), _stop: stop };

        let requests = server.requests.clone();
        let router = Router::new().fallback(move |head: Parts, body: Bytes| async move {
            let response = respond(head.uri.path()).ok_or(StatusCode::NOT_FOUND);
            requests.lock().push(Request::from_parts(head, body));
            response
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        thread::spawn(move || {
            runtime.spawn(async { axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await });
            runtime.block_on(stopped)
        });
        server
    }

    /// Returns the requests for `path` so far.
    pub fn requests(&self, path: &str) -> Vec<Request<Bytes>> {
        self.requests.lock().iter().filter(|request| request.uri().path() == path).cloned().collect()
    }
}
