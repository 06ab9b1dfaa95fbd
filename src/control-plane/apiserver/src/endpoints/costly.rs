//! Runs writes of large objects off the executor, and only a few at a time.
//!
//! Decoding, validating and merging such an object takes up to a second and 100 MB. On the executor, two of them would
//! stop every other request of a small host.

use std::{future::poll_fn, pin::pin};

use apimachinery::{
    budget::{BODY_BYTES_MAX, BODY_VALUES_MAX},
    status::Status,
};
use axum::body::Body;
use http::Request;
use http_body::Body as _;
use http_body_util::{BodyExt, Limited};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{Semaphore, SemaphorePermit},
};

use super::{Context, Failure, HandlerResult, body};
use crate::{core::Core, keys, resources::Resource};

/// A write is cheap if its body and the stored object have at most this size together.
const CHEAP_BYTES_MAX: usize = 32 << 10;
/// Maximum total size of the bodies of the costly writes that are running or waiting.
const BUFFERED_BYTES_MAX: usize = 64 << 20;
/// Maximum number of values that the running costly writes may have in total.
const DECODED_VALUES_MAX: usize = 2 * BODY_VALUES_MAX;
/// The smallest encoding of a value that is costly to hold, such as `{},`.
const VALUE_BYTES_MIN: usize = 3;

tokio::task_local! {
    /// Set while a costly write runs.
    static RUNNING: ();
}

/// The memory that all costly writes share.
#[derive(Debug)]
pub struct Limits {
    buffered_bytes: Semaphore,
    decoded_values: Semaphore,
}

impl Default for Limits {
    fn default() -> Self {
        Self { buffered_bytes: Semaphore::new(BUFFERED_BYTES_MAX), decoded_values: Semaphore::new(DECODED_VALUES_MAX) }
    }
}

/// Returns whether a request should go through [`run`].
pub fn is_costly(core: &Core, context: &Context, resource: &Resource, request: &Request<Body>) -> bool {
    let info = &context.info;
    matches!(info.verb.as_str(), "create" | "update" | "patch")
        && !info.is_long_running(&context.uri)
        && declared_bytes(request) + stored_bytes(core, context, resource) > CHEAP_BYTES_MAX
}

/// Receives the body, waits for memory, and then runs `handler` on a thread that the executor has given up.
///
/// # Errors
/// Returns 429 if too many costly writes are waiting, or the handler's error.
pub async fn run<F: Future<Output = HandlerResult>>(
    core: &Core,
    context: &Context,
    resource: &Resource,
    request: Request<Body>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> HandlerResult {
    // A slow upload must not hold up the writes that are ready.
    let limits = &core.costly_writes;
    let (head, body) = request.into_parts();
    let (bytes, _buffer) = receive(body, &limits.buffered_bytes).await?;

    let total_bytes = bytes.len() + stored_bytes(core, context, resource);
    let handler = handler(Request::from_parts(head, bytes.into()));
    // A body without a declared length may turn out to be small.
    if total_bytes <= CHEAP_BYTES_MAX || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return handler.await;
    }

    let values = (total_bytes / VALUE_BYTES_MIN).min(BODY_VALUES_MAX);
    let _memory = limits.decoded_values.acquire_many(values as u32).await.map_err(Status::internal)?;
    let mut handler = pin!(RUNNING.scope((), handler));
    poll_fn(|context| tokio::task::block_in_place(|| handler.as_mut().poll(context))).await
}

/// Reads a body, and takes a permit of `buffered` for each byte as it arrives.
async fn receive(body: Body, buffered: &Semaphore) -> Result<(Vec<u8>, SemaphorePermit<'_>), Failure> {
    let acquire = |bytes: usize| {
        let permit = buffered.try_acquire_many(bytes as u32);
        permit.map_err(|_| Box::new(Status::too_many_requests("too many large writes are in progress", 1)))
    };
    let mut permit = acquire(0)?;
    let mut bytes = Vec::new();
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(body::read_failure)?.into_data().unwrap_or_default();
        permit.merge(acquire(data.len())?);
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, permit))
}

/// Lets a costly write end here if its client has gone or its time is up.
pub async fn checkpoint() {
    if RUNNING.try_get().is_ok() {
        tokio::task::yield_now().await;
    }
}

fn declared_bytes(request: &Request<Body>) -> usize {
    let declared = request.body().size_hint().upper().unwrap_or(u64::MAX);
    declared.min(BODY_BYTES_MAX as u64) as usize
}

fn stored_bytes(core: &Core, context: &Context, resource: &Resource) -> usize {
    if context.info.name.is_empty() || !resource.is_stored() {
        return 0;
    }

    let key = keys::object(resource.namespace_of(&context.info), &context.info.name);
    resource.cache(&core.cacher).get(&key).map_or(0, |entry| entry.encoded.stored().len())
}
