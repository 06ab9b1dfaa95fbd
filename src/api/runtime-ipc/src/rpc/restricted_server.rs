//! Serves the [`restricted`](crate::restricted) connections, whose peers are not trusted.
//!
//! Such a connection carries one call at a time. The agent's memory for it is bounded by [`SMALL_FRAME_BYTES`] and by its worker's
//! [`Budget`], so a worker that stalls or floods its connections delays only itself.

use std::{
    collections::HashMap,
    convert::Infallible,
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::{
    envelope::{self, Envelope},
    server::{Handlers, decode_request, dispatch},
};
use crate::{
    protocol::{Fault, FaultCode, Restrict, Scope},
    transport::{FrameReader, Socket},
};

/// Maximum connections of a scope, idle ones included.
pub(super) const CONNECTIONS_MAX: usize = 256;
/// Frames up to this size need no budget, so that they never wait behind large ones.
const SMALL_FRAME_BYTES: usize = 16 << 10;
/// Maximum size of a worker's running requests. Further ones are not read yet.
pub(super) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the responses that a worker has not read. A further one closes its connection.
pub(super) const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The scopes that have connections.
#[derive(Default)]
pub(super) struct Grants(Mutex<HashMap<Scope, Weak<Grant>>>);

/// Each connection of a scope holds one reference.
struct Grant {
    budget: Arc<Budget>,
    is_revoked: watch::Sender<bool>,
}

/// One permit per byte, shared by all scopes of a worker.
struct Budget {
    requests: Semaphore,
    responses: Semaphore,
}

impl Grants {
    /// Closes the connections of `scope`. They start no further call.
    pub fn revoke(&self, scope: &Scope) {
        if let Some(grant) = self.0.lock().remove(scope).as_ref().and_then(Weak::upgrade) {
            grant.is_revoked.send_replace(true);
        }
    }

    fn acquire(&self, scope: &Scope) -> Result<Arc<Grant>, Fault> {
        let mut grants = self.0.lock();
        if let Some(grant) = grants.get(scope).and_then(Weak::upgrade) {
            if Arc::strong_count(&grant) > CONNECTIONS_MAX {
                let message = format!("the namespace has {CONNECTIONS_MAX} connections to the agent already");
                return Err(Fault::new(FaultCode::Failed, message));
            }
            return Ok(grant);
        }

        grants.retain(|_, grant| grant.strong_count() > 0);
        let sibling = grants.iter().filter(|(other, _)| other.worker == scope.worker).find_map(|(_, it)| it.upgrade());
        let budget = sibling.map(|sibling| sibling.budget.clone()).unwrap_or_else(|| {
            Arc::new(Budget {
                requests: Semaphore::new(REQUEST_BYTES_MAX),
                responses: Semaphore::new(RESPONSE_BYTES_MAX),
            })
        });

        let grant = Arc::new(Grant { budget, is_revoked: watch::Sender::new(false) });
        grants.insert(scope.clone(), Arc::downgrade(&grant));
        Ok(grant)
    }
}

/// Responds to the [`Restrict`] in `request`, and then serves the connection within its scope.
pub(super) async fn serve(
    socket: &Socket,
    reader: FrameReader<'_>,
    request: Envelope,
    handlers: &Handlers,
    grants: &Grants,
) -> io::Result<()> {
    let granted =
        decode_request::<Restrict>(request.body).and_then(|Restrict { scope }| Ok((grants.acquire(&scope)?, scope)));
    let result = granted.as_ref().map(|_| Bytes::new()).map_err(Fault::clone);
    socket.send(&envelope::encode(vec![Envelope::response(request.id, result)]), &[]).await?;
    let Ok((grant, scope)) = granted else { return Ok(()) };

    let mut is_revoked = grant.is_revoked.subscribe();
    tokio::select! {
        biased;
        _ = is_revoked.wait_for(|is_revoked| *is_revoked) => Ok(()),
        failed = serve_calls(socket, reader, &scope.namespace, &grant.budget, handlers) => failed.map(drop),
    }
}

async fn serve_calls(
    socket: &Socket,
    mut reader: FrameReader<'_>,
    namespace: &str,
    budget: &Budget,
    handlers: &Handlers,
) -> io::Result<Infallible> {
    loop {
        let response = envelope::encode(vec![run_call(&mut reader, namespace, budget, handlers).await?]);

        let reserved = budget.responses.try_acquire_many(cost(response.len()));
        let _permit = reserved.map_err(|_| io::Error::other("the worker does not read its responses"))?;
        socket.send(&response, &[]).await?;
    }
}

async fn run_call(
    reader: &mut FrameReader<'_>,
    namespace: &str,
    budget: &Budget,
    handlers: &Handlers,
) -> io::Result<Envelope> {
    let header = reader.read_header().await?;
    let _permit = budget.requests.acquire_many(cost(header.length)).await.map_err(io::Error::other)?;
    let request = envelope::decode_single(reader.read_payload(header).await?.payload)?;

    let call = dispatch(handlers, request, Vec::new(), Some(namespace));
    tokio::select! {
        biased;
        response = call => Ok(response),
        // Closing the connection cancels the call.
        read = reader.fill_buffer() => Err(read.err().unwrap_or_else(|| io::Error::other("a call is already running"))),
    }
}

fn cost(frame_bytes: usize) -> u32 {
    if frame_bytes <= SMALL_FRAME_BYTES { 0 } else { u32::try_from(frame_bytes).unwrap_or(u32::MAX) }
}
