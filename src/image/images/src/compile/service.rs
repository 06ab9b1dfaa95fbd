//! Compiles binaries for the cluster's nodes, on a server. [`super::remote`] has the protocol.
//!
//! The service verifies each uploaded binary against its digest and compiles it itself, so a node cannot influence the
//! code that another receives. It compiles one binary at a time, and keeps the most recently used results. The
//! directory is created by the first upload.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    pin::pin,
};

use bytes::Bytes;
use component_base::{KeyedLocks, blocking};
use fs_utils::{DiskUsage, disk_budget::DiskBudget, filesystem::Space};
use futures::TryStreamExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Body, Frame};
use oci::Digest;
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, futimens};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio_util::io::ReaderStream;

use super::{
    CODE_BYTES_PER_WASM_BYTE, CodeCache, CompileError, Compiler,
    cache::remove_entry,
    remote::{CHUNK_BYTES, CodeId, TIMEOUT},
};
use crate::{ImageError, blobs::Blobs};

/// Nodes compile larger binaries themselves.
const BINARY_BYTES_MAX: u64 = 128 << 20;
/// The number of binaries that are being uploaded or wait for the compiler. Further requests wait.
const UPLOADS_MAX: usize = 4;
const CACHE_BYTES_MAX: u64 = 1 << 30;
/// The cache also takes at most the filesystem's size divided by this.
const CACHE_DIVISOR: u64 = 20;

type ResponseBody = UnsyncBoxBody<Bytes, io::Error>;

/// The configuration of a [`CompileService`].
#[derive(Debug, Clone)]
pub struct ServiceConfig {
    /// The directory for uploads and code.
    pub dir: PathBuf,
    /// The root of the image store of a node on this host. Its code is served without compiling it again.
    pub node_store: Option<PathBuf>,
    /// How binaries are compiled.
    pub compiler: Compiler,
    /// The free space that uploads and code must leave.
    pub disk_budget: DiskBudget,
}

/// A server's compiler and its cache.
#[derive(Debug)]
pub struct CompileService {
    config: ServiceConfig,
    uploads: OnceCell<Blobs>,
    upload_slots: Semaphore,
    /// One lock per binary, so that it is stored and compiled once for all nodes that need it at the same time.
    binaries: KeyedLocks,
    compiling: Mutex<()>,
}

#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error("invalid request for machine code")]
    BadRequest,
    #[error("this server runs another release or CPU architecture")]
    OtherEngine,
    #[error("failed to receive the binary: {0}")]
    Upload(String),
    #[error("failed to store the binary and its code: {0}")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Blob(#[from] ImageError),
    #[error(transparent)]
    Compile(#[from] CompileError),
}

/// Removes an uploaded binary when it is dropped.
struct Upload<'a> {
    blobs: &'a Blobs,
    binary: &'a Digest,
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.blobs.remove(self.binary) {
            tracing::warn!(%error, "failed to remove an uploaded binary");
        }
    }
}

impl CompileService {
    /// Creates the service, without accessing the disk.
    pub fn new(config: ServiceConfig) -> Self {
        Self {
            config,
            uploads: OnceCell::new(),
            upload_slots: Semaphore::new(UPLOADS_MAX),
            binaries: KeyedLocks::default(),
            compiling: Mutex::default(),
        }
    }

    /// Handles a request under [`super::SERVICE_PATH`]. The caller has checked that it comes from a node.
    pub async fn handle<B>(&self, request: Request<B>) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes, Error: std::fmt::Display>,
    {
        match self.find_or_compile(request).await {
            Ok(Some(code)) => code_response(code),
            Ok(None) => text_response(StatusCode::NO_CONTENT, String::new()),
            Err(error @ ServiceError::BadRequest) => text_response(StatusCode::BAD_REQUEST, error.to_string()),
            Err(error @ ServiceError::OtherEngine) => text_response(StatusCode::CONFLICT, error.to_string()),
            Err(error) => text_response(StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
        }
    }

    async fn find_or_compile<B>(&self, request: Request<B>) -> Result<Option<File>, ServiceError>
    where
        B: Body<Data = Bytes, Error: std::fmt::Display>,
    {
        let is_upload = request.method() == Method::POST;
        let id = CodeId::parse(request.uri().path())
            .filter(|id| request.method() == Method::GET || is_upload && id.module.is_none());
        let CodeId { engine_key, binary, module, target } = id.ok_or(ServiceError::BadRequest)?;
        let cache = CodeCache::new(&self.code_dir(), &self.config.compiler, target)
            .ok()
            .filter(|cache| cache.key == engine_key);
        let cache = cache.ok_or(ServiceError::OtherEngine)?;
        let node_cache = self.config.node_store.as_deref().map(|store| cache.with_root(&crate::store::code_dir(store)));
        let find = || {
            let Some(code) = cache.open(&binary, module.as_ref()) else {
                return node_cache.as_ref()?.open(&binary, module.as_ref());
            };
            // The time of a binary's own file orders evictions.
            if module.is_none() {
                touch(&code);
            }
            Some(code)
        };

        // The local node makes this request while it holds the lock of its cache, so it must not wait for a
        // compilation.
        if !is_upload {
            return Ok(find());
        }

        let lock = self.binaries.get(&binary.hex());
        let binary_guard = lock.lock().await;
        if let Some(code) = find() {
            drop(binary_guard);
            discard(request.into_body()).await;
            return Ok(Some(code));
        }

        let _slot = self.upload_slots.acquire().await;
        let upload = tokio::time::timeout(TIMEOUT, self.receive(request, &binary)).await;
        let upload = upload.map_err(|elapsed| ServiceError::Upload(elapsed.to_string()))??;

        // The local node may be compiling the same binary. Without a directory for this engine key, it is not.
        let _compiling = self.compiling.lock().await;
        let _node_lock = match &node_cache {
            Some(node_cache) => node_cache.lock().await.ok(),
            None => None,
        };
        if let Some(code) = find() {
            return Ok(Some(code));
        }

        self.make_space(upload.blobs, fs::metadata(upload.blobs.path(&binary))?.len() * CODE_BYTES_PER_WASM_BYTE)?;
        cache.create_dir()?;
        let compiled = cache.compile(&self.config.compiler, upload.blobs, &binary, node_cache.as_ref()).await;
        // An open file outlives its eviction.
        let code = cache.open(&binary, None);
        self.trim();

        compiled?;
        tracing::info!(%binary, "compiled machine code for a node");
        Ok(Some(code.ok_or(CompileError::Mismatch)?))
    }

    async fn receive<'a, B>(&'a self, request: Request<B>, binary: &'a Digest) -> Result<Upload<'a>, ServiceError>
    where
        B: Body<Data = Bytes, Error: std::fmt::Display>,
    {
        let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let length = length.filter(|length| *length <= BINARY_BYTES_MAX).ok_or_else(|| {
            ServiceError::Upload(format!("its length must be stated, and at most {} MiB", BINARY_BYTES_MAX >> 20))
        })?;
        let blobs = self.uploads.get_or_try_init(async || self.open_uploads()).await?;
        self.make_space(blobs, length)?;

        let mut writer = blobs.writer(length)?;
        let mut body = pin!(request.into_body());
        while let Some(frame) = body.frame().await.map(|frame| frame.map_err(|error| error.to_string())) {
            writer.write(&frame.map_err(ServiceError::Upload)?.into_data().unwrap_or_default())?;
        }
        blocking::in_place(|| writer.finish(Some(binary)))?;
        Ok(Upload { blobs, binary })
    }

    /// Creates the directory, and removes the uploads of an earlier process.
    fn open_uploads(&self) -> Result<Blobs, ServiceError> {
        let dir = self.config.dir.join("uploads");
        fs_utils::files::create_private_dir(&self.config.dir)?;
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        Ok(Blobs::open(&dir)?.with_budget(self.config.disk_budget))
    }

    fn code_dir(&self) -> PathBuf {
        crate::store::code_dir(&self.config.dir)
    }

    /// Evicts binaries until the disk budget allows `bytes` more.
    fn make_space(&self, blobs: &Blobs, bytes: u64) -> io::Result<()> {
        let check = || blobs.scratch().check_space(bytes);
        for (path, _) in oldest_first(&self.code_dir()) {
            if check().is_ok() {
                break;
            }
            remove_entry(&path);
        }
        check()
    }

    /// Evicts binaries until the cache is within its limit. The caller holds `compiling`.
    fn trim(&self) {
        let share = Space::of(&self.config.dir).map_or(0, |space| space.usable / CACHE_DIVISOR);
        trim_to(&self.code_dir(), share.min(CACHE_BYTES_MAX));
    }
}

/// Marks a file as used, as far as possible.
fn touch(file: &File) {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let _ = futimens(file, &Timestamps { last_access: now, last_modification: now });
}

/// Removes the least recently used binaries under `root` until the rest has at most `limit` bytes.
pub(super) fn trim_to(root: &Path, limit: u64) {
    let files = oldest_first(root);
    let mut total: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    for (path, bytes) in files {
        if total > limit {
            remove_entry(&path);
            total -= bytes;
        }
    }

    for dir in fs::read_dir(root).into_iter().flatten().flatten() {
        // This fails unless the directory is empty.
        let _ = fs::remove_dir(dir.path());
    }
}

/// Returns the code files of all engines, with their sizes. A shared module counts for each binary that has it.
fn oldest_first(root: &Path) -> Vec<(PathBuf, u64)> {
    let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut sizes: BTreeMap<PathBuf, u64> = BTreeMap::new();
    for path in list(root.to_owned()).flat_map(list) {
        let Ok(data) = fs::symlink_metadata(&path) else { continue };
        let bytes = if data.is_dir() { DiskUsage::measure(&path).bytes } else { data.len() };
        *sizes.entry(path.with_extension("")).or_default() += bytes;
    }

    let mut entries = Vec::from_iter(sizes);
    entries.sort_by_cached_key(|(path, _)| fs::metadata(path).and_then(|data| data.modified()).ok());
    entries
}

/// Reads a body that is not needed. An HTTP/1 client would otherwise fail to send it, and miss the response.
async fn discard(body: impl Body) {
    let mut body = pin!(body);
    let _ =
        tokio::time::timeout(TIMEOUT, async { while body.frame().await.is_some_and(|frame| frame.is_ok()) {} }).await;
}

fn code_response(code: File) -> Response<ResponseBody> {
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(code), CHUNK_BYTES);
    let mut response = Response::new(StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    response
}

fn text_response(status: StatusCode, text: String) -> Response<ResponseBody> {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
