//! The route behind `coracle snapshot save`.

use std::{
    io::{self, Write},
    sync::Arc,
};

use apimachinery::status::Status;
use apiserver::{fail, respond};
use axum::{
    Router,
    body::Body,
    extract::{Query, State},
    response::{IntoResponse, Response},
    routing::post,
};
use bytes::Bytes;
use http::header;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::{SnapshotError, Source};

/// The route that streams a new snapshot. It takes `POST`, so that roles that may `get` every path do not cover it.
pub const PATH: &str = "/coracle/v1/snapshot";

/// Builds the route at [`PATH`]. The caller must authorize its requests.
pub fn routes(source: Arc<Source>) -> Router {
    Router::new().route(PATH, post(save)).with_state(source)
}

#[derive(Deserialize)]
struct Parameters {
    #[serde(default)]
    volumes: bool,
}

async fn save(State(source): State<Arc<Source>>, Query(parameters): Query<Parameters>) -> Response {
    let snapshot = match source.take(parameters.volumes).await {
        Ok(snapshot) => snapshot,
        Err(SnapshotError::Store(error)) => return respond::status(&fail::store(&error)),
        // Clients would retry a 503.
        Err(error @ SnapshotError::GuestStore(_)) => return respond::status(&Status::internal(error)),
        Err(error) => {
            return respond::status(&Status::service_unavailable(format!("failed to take a snapshot: {error}")));
        }
    };

    let (sender, mut chunks) = mpsc::channel(2);
    let disconnected = CancellationToken::new();
    let guard = disconnected.clone().drop_guard();
    tokio::task::spawn_blocking(move || {
        let mut body = BodyWriter(sender);
        if let Err(error) = snapshot.write_to(&mut body, &disconnected) {
            tracing::warn!(%error, "failed to send a snapshot");
            // This aborts the response, unless the client has already disconnected.
            let _ = body.0.blocking_send(Err(io::Error::other(error)));
        }
    });

    let body = Body::from_stream(futures::stream::poll_fn(move |context| {
        let _owned_by_body = &guard;
        chunks.poll_recv(context)
    }));
    ([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response()
}

/// Sends each write as one frame of a response body.
struct BodyWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
