//! Fetches machine code from a server, through the agent's relay.
//!
//! The path is `SERVICE_PATH/ENGINE-KEY/BINARY-DIGEST/MEMORY-RESERVATION/CPU-FEATURES`, with the features separated by
//! commas.
//!
//! | Request | Response |
//! |---|---|
//! | `GET` | 200 with a code file, or 204 if the server could compile it |
//! | `POST` with the binary | 200 with a code file |
//! | `GET`, with `+MODULE-DIGEST` after the binary's digest | 200 with the code file of a module that was split off the binary |
//! | Any | 409 if the server's release or architecture gives another engine key, and 422 for any other failure |
//!
//! A failure is never a 5xx, after which the agent would avoid the server. Code flows only from servers to nodes.

use std::{io::Write, path::Path, time::Duration};

use bytes::Bytes;
use component_base::blocking;
use futures::TryStreamExt;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use net_utils::http1;
use oci::Digest;
use tokio::net::UnixStream;
use tokio_util::io::ReaderStream;

use super::{CodeCache, CompileError, Target, cache::Staging, code_file, job::link_module};
use crate::{blobs::Blobs, cluster::HOST};

/// The path under which servers serve machine code. It is an extension of the OCI distribution API.
pub const SERVICE_PATH: &str = "/v2/_coracle/code";
/// A node compiles the binary itself if the transfers and the server's compiler together take longer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const CHUNK_BYTES: usize = 256 << 10;
const MESSAGE_BYTES_MAX: usize = 4096;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The subject of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CodeId {
    pub engine_key: String,
    pub binary: Digest,
    pub module: Option<Digest>,
    pub target: Target,
}

impl CodeId {
    pub fn path(&self) -> String {
        let Self { engine_key, binary, module, target: Target { memory_reservation, cpu_features } } = self;
        let module = module.as_ref().map(|module| format!("+{module}")).unwrap_or_default();
        format!("{SERVICE_PATH}/{engine_key}/{binary}{module}/{memory_reservation}/{}", cpu_features.join(","))
    }

    pub fn parse(path: &str) -> Option<Self> {
        let segments = Vec::from_iter(path.strip_prefix(SERVICE_PATH)?.splitn(5, '/'));
        let ["", engine_key, digests, memory_reservation, cpu_features] = segments[..] else { return None };
        let mut digests = digests.splitn(2, '+').map(Digest::parse);

        Some(Self {
            engine_key: engine_key.to_owned(),
            binary: digests.next()?.ok()?,
            module: digests.next().transpose().ok()?,
            target: Target::with_features(memory_reservation.parse().ok()?, cpu_features),
        })
    }

    fn request(&self, method: Method) -> http::request::Builder {
        Request::builder().method(method).uri(self.path()).header(header::HOST, HOST)
    }
}

/// Tries to put a server's code for a stored blob into `cache`, and returns whether it did.
pub(crate) async fn fetch(socket: &Path, cache: &CodeCache, blobs: &Blobs, binary: &Digest) -> bool {
    match tokio::time::timeout(TIMEOUT, try_fetch(socket, cache, blobs, binary))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        Ok(()) => {
            tracing::info!(%binary, "downloaded machine code from a server");
            true
        }
        Err(reason) => {
            tracing::info!(%binary, %reason, "compiling on this node");
            false
        }
    }
}

async fn try_fetch(socket: &Path, cache: &CodeCache, blobs: &Blobs, binary: &Digest) -> Result<(), BoxError> {
    // The agent keeps its connection to one server while any relay connection is open.
    let _keep_alive = UnixStream::connect(socket).await?;
    let id = CodeId { engine_key: cache.key.clone(), binary: *binary, module: None, target: cache.target.clone() };
    let get = async |id: CodeId| send(socket, id.request(Method::GET).body(Empty::<Bytes>::new())?).await;

    let mut response = get(id.clone()).await?;
    if response.status() == StatusCode::NO_CONTENT {
        let file = tokio::fs::File::open(blobs.path(binary)).await?;
        let upload = id.request(Method::POST).header(header::CONTENT_LENGTH, file.metadata().await?.len());
        let body = StreamBody::new(ReaderStream::with_capacity(file, CHUNK_BYTES).map_ok(Frame::data));
        response = send(socket, upload.body(body)?).await?;
    }
    let staging = Staging::new(blobs)?;
    download(response, &staging, &staging.code).await?;

    let (_, metadata) = cache.open_file(&staging.code, binary).ok_or(CompileError::Mismatch)?;
    for module in metadata.modules() {
        if !blocking::in_place(|| link_module(std::slice::from_ref(&cache.dir), &cache.key, module, &staging.code)) {
            let response = get(CodeId { module: Some(*module), ..id.clone() }).await?;
            download(response, &staging, &code_file::module_path(&staging.code, module)).await?;
        }
    }
    Ok(cache.insert(binary, &staging)?)
}

/// Writes a successful response to a new file below `staging`, within the disk budget.
async fn download(response: Response<Incoming>, staging: &Staging, path: &Path) -> Result<(), BoxError> {
    let status = response.status();
    let mut body = response.into_body();
    if status != StatusCode::OK {
        let message = http1::read_body(body, MESSAGE_BYTES_MAX).await.unwrap_or_default();
        return Err(format!("{status}: {}", String::from_utf8_lossy(&message).trim()).into());
    }

    let mut out = staging.dir.limit(code_file::create_private(path)?);
    while let Some(frame) = body.frame().await {
        out.write_all(&frame?.into_data().unwrap_or_default())?;
    }
    Ok(blocking::in_place(|| out.file.sync_all())?)
}

async fn send<B>(socket: &Path, request: Request<B>) -> Result<Response<Incoming>, BoxError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    Ok(http1::send(UnixStream::connect(socket).await?, request).await?)
}
