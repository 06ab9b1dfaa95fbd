//! An ordinary axum application, for tests of how the runtime treats traps and clients that disconnect.

use std::convert::Infallible;

use axum::{
    Router,
    body::{Body, Bytes},
    routing::{get, post},
};

#[wstd_axum::http_server]
fn main() -> Router {
    Router::new()
        .route("/", get(async || "axum\n"))
        .route("/panic", get(panic))
        .route("/upload", post(async |body: Bytes| format!("{} bytes\n", body.len())))
        .route("/stream", get(endless_stream))
}

async fn panic() {
    panic!("requested by the client");
}

async fn endless_stream() -> Body {
    Body::from_stream(futures_lite::stream::repeat(Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 4096]))))
}
