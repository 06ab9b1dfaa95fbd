//! Copies files between servers. The receiver always pulls, so one code path verifies and stores every copy.
//!
//! Each request is HTTP/1.1 on its own authenticated peer connection:
//!
//! | request | action |
//! |---|---|
//! | `POST /read` with a [`Blob`] | returns the file if this server has it, and 404 otherwise |
//! | `POST /replicate` with a list of them | fetches the missing ones, and responds once all are durable |

use std::{io, sync::Arc, time::Duration};

use axum::{
    body::{Body, to_bytes},
    response::{IntoResponse, Response},
};
use component_base::{KeyedLocks, Tasks};
use http::{Request, StatusCode, header};
use hyper::{body::Incoming, server, service::service_fn};
use hyper_util::rt::TokioIo;
use net_utils::http1;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;

use crate::{
    Member, PeerStream, Peers,
    blobs::{BlobStore, REPLICA_GRACE},
    error::Error,
    repository::Blob,
};

const READ: &str = "/read";
const REPLICATE: &str = "/replicate";
/// The time limit for a response, not counting the copying that it waits for.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Replication fails on a link that is slower than this.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The time allowed for each file's connection and fsyncs.
const FILE_TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub struct Replicator {
    blobs: Arc<BlobStore>,
    id: u64,
    pub peers: Arc<dyn Peers>,
    tasks: Tasks,
    /// One lock per file that is being fetched, so that it is fetched once.
    fetching: KeyedLocks,
}

impl Replicator {
    pub fn new(blobs: Arc<BlobStore>, id: u64, peers: Arc<dyn Peers>, tasks: Tasks) -> Self {
        Self { blobs, id, peers, tasks, fetching: KeyedLocks::default() }
    }

    /// Has all other servers copy local files, and returns once a majority of the voters have them.
    pub async fn replicate(self: &Arc<Self>, blobs: Vec<Blob>) -> Result<(), Error> {
        let members = self.peers.members();
        let voters = members.iter().filter(|member| member.voter);
        let mut needed = voters.clone().count() / 2 + 1 - voters.filter(|member| member.id == self.id).count();

        let (sender, mut results) = mpsc::unbounded_channel();
        let blobs = Arc::new(blobs);
        for member in members.into_iter().filter(|member| member.id != self.id) {
            let this = self.clone();
            let blobs = blobs.clone();
            let sender = sender.clone();
            self.tasks.isolated().spawn("registry-replication", async move {
                let result = this.request_replicas(&member, &blobs).await;
                // The receiver is dropped once there is a majority.
                let _ = sender.send((member, result));
            });
        }
        drop(sender);

        let mut reasons = Vec::new();
        while needed > 0 {
            match results.recv().await {
                Some((member, Ok(()))) => needed -= usize::from(member.voter),
                Some((member, Err(error))) => reasons.push(format!("server {}: {error}", member.id)),
                None => {
                    let action = "copy the content to a majority of the servers".to_owned();
                    return Err(Error::Peers { action, reasons: reasons.join("; ") });
                }
            }
        }
        Ok(())
    }

    async fn request_replicas(&self, member: &Member, blobs: &[Blob]) -> io::Result<()> {
        let copying = blobs.iter().map(|blob| FILE_TIMEOUT + Duration::from_secs(blob.size / BYTES_PER_SECOND_MIN));
        let response = self.send(member, REPLICATE, &blobs, RESPONSE_TIMEOUT + copying.sum::<Duration>()).await?;
        if response.status().is_success() { Ok(()) } else { Err(peer_error(response).await) }
    }

    /// Ensures that this server has a file. The server `first` is tried before the others.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] only if every other server reported that it lacks the file.
    pub async fn fetch(&self, blob: Blob, first: Option<u64>) -> Result<(), Error> {
        if self.blobs.contains(blob) {
            return Ok(());
        }
        let _fetching = self.fetching.lock(&blob.digest.to_string()).await;
        if self.blobs.contains(blob) {
            return Ok(());
        }

        let _hold = self.blobs.hold(blob.digest, Duration::ZERO);
        let mut peers = self.peers.members();
        peers.retain(|peer| peer.id != self.id);
        peers.sort_by_key(|peer| (Some(peer.id) != first, peer.silent));

        let mut reasons = Vec::new();
        for peer in peers {
            let reason = match self.send(&peer, READ, &blob, RESPONSE_TIMEOUT).await {
                Ok(response) if response.status() == StatusCode::NOT_FOUND => continue,
                Ok(response) if response.status().is_success() => match self.store(blob, response.into_body()).await {
                    Err(error @ (Error::Body(_) | Error::WrongDigest { .. })) => error.to_string(),
                    result => return result,
                },
                Ok(response) => peer_error(response).await.to_string(),
                Err(error) => error.to_string(),
            };
            reasons.push(format!("server {}: {reason}", peer.id));
        }

        if reasons.is_empty() {
            return Err(Error::Lost(blob.digest));
        }
        Err(Error::Peers { action: format!("fetch {} from another server", blob.digest), reasons: reasons.join("; ") })
    }

    async fn store(&self, blob: Blob, body: Body) -> Result<(), Error> {
        let mut writer = self.blobs.writer().await?;
        writer.append(body, blob.size).await?;
        writer.commit(blob.digest).await.map(drop)
    }

    async fn send(
        &self,
        peer: &Member,
        path: &str,
        message: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> io::Result<Response> {
        let request = Request::post(path).header(header::HOST, "peer");
        let request = request.body(Body::from(serde_json::to_vec(message)?)).map_err(io::Error::other)?;

        let stream = self.peers.connect(peer.id).await?;
        let response = tokio::time::timeout(timeout, http1::send(stream, request)).await?;
        Ok(response.map_err(io::Error::other)?.map(Body::new))
    }

    /// Serves the requests of the server `from`.
    pub async fn serve(self: Arc<Self>, stream: Box<dyn PeerStream>, from: u64) -> io::Result<()> {
        let service = service_fn(move |request: Request<Incoming>| {
            let this = self.clone();
            async move { Ok::<_, io::Error>(this.handle(request.map(Body::new), from).await.into_response()) }
        });
        server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await
            .map_err(io::Error::other)
    }

    async fn handle(&self, request: Request<Body>, from: u64) -> Result<Response, Error> {
        let (request, body) = request.into_parts();
        match request.uri.path() {
            READ => {
                let blob: Blob = read_message(body).await?;
                if !self.blobs.contains(blob) {
                    return Err(Error::UnknownBlob(blob.digest));
                }
                Ok(Response::new(self.blobs.read(blob, 0..blob.size).await?))
            }
            REPLICATE => {
                let blobs: Vec<Blob> = read_message(body).await?;
                let _holds: Vec<_> = blobs.iter().map(|blob| self.blobs.hold(blob.digest, REPLICA_GRACE)).collect();
                for blob in blobs {
                    self.fetch(blob, Some(from)).await?;
                }
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            _ => Err(Error::NoEndpoint),
        }
    }
}

async fn read_message<T: DeserializeOwned>(body: Body) -> Result<T, Error> {
    let bytes = to_bytes(body, MESSAGE_BYTES_MAX).await.map_err(|error| Error::Body(error.to_string()))?;
    serde_json::from_slice(&bytes).map_err(|error| Error::Body(error.to_string()))
}

/// Extracts the message from a peer's error response.
async fn peer_error(response: Response) -> io::Error {
    let status = response.status();
    let body = tokio::time::timeout(RESPONSE_TIMEOUT, read_message::<serde_json::Value>(response.into_body())).await;
    let body = body.ok().and_then(Result::ok).unwrap_or_default();
    io::Error::other(body["errors"][0]["message"].as_str().unwrap_or(status.as_str()).to_owned())
}
