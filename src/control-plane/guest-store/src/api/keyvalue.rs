//! Routes key-value batches. Every server serves reads and watches itself, after a read barrier, and writes and the calls for
//! read leases go to the leader.

use bytes::Bytes;
use keyvalue_proto::{Action, Grant, KeyPage, Operation, Outcome, Output, Reply, Request, Results};
use storage::Store;

use super::endpoint::{self, Failure, Route};
use crate::{GuestStore, migration};

/// How long a node waits before it retries when the server has too many requests.
const OVERLOAD_DELAY_MS: u64 = 20;

impl endpoint::Request for Request {
    const PATH: &'static str = keyvalue_proto::PATH;
    const MESSAGE_BYTES_MAX: usize = keyvalue_proto::MESSAGE_BYTES_MAX;
    type Reply = Reply;

    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn namespace_uid(&mut self) -> &mut String {
        &mut self.namespace_uid
    }

    fn is_long_poll(&self) -> bool {
        self.is_watch()
    }

    async fn execute(self, route: Route<'_>) -> Result<Reply, Failure> {
        if !self.is_watch() {
            return execute(self, route).await;
        }

        // The replica must be released when it closes.
        let mut state = route.endpoint.guest_store.state.subscribe();
        tokio::select! {
            reply = execute(self, route) => reply,
            _ = state.changed() => Err(Failure::Unavailable("the guest store has been opened or closed".to_owned())),
        }
    }

    fn observer(&self) -> fn(&GuestStore, &Reply) {
        if self.is_write() {
            |store, reply| store.keyvalue_metrics.observe(true, reply)
        } else {
            |store, reply| store.keyvalue_metrics.observe(false, reply)
        }
    }

    fn failure_reply(failure: Failure) -> Reply {
        match failure {
            Failure::Invalid(message) => Reply::Invalid(message),
            Failure::Forbidden(message) => Reply::Forbidden(message),
            Failure::Overloaded => Reply::Throttled(OVERLOAD_DELAY_MS),
            Failure::Unavailable(message) => Reply::Unavailable(message),
        }
    }

    fn encode_reply(reply: Reply) -> Bytes {
        reply.into_response()
    }

    fn decode_reply(response: Bytes) -> Reply {
        Reply::from_response(response)
    }
}

async fn execute(request: Request, route: Route<'_>) -> Result<Reply, Failure> {
    let guest_store = &route.endpoint.guest_store;
    if !guest_store.exists()?
        && let Some(reply) = request_guest_store(&route, &request).await?
    {
        return Ok(reply);
    }

    let services = guest_store.services().await?;
    if (request.is_write() || request.lease_call().is_some())
        && let Some(reply) = route.forward(&services.store, &request).await?
    {
        return Ok(reply);
    }
    Ok(services.keyvalue.execute(request).await)
}

/// Has the guest store created, unless the batch only reads entries and there are none. Returns `None` if the request continues on
/// this server.
async fn request_guest_store(route: &Route<'_>, request: &Request) -> Result<Option<Reply>, Failure> {
    let cluster_store = &route.endpoint.cluster_store;
    let guest_store = &route.endpoint.guest_store;
    request.validate().map_err(|error| Failure::Invalid(error.to_string()))?;

    let outcomes: Option<Vec<_>> = request.operations.iter().map(outcome_without_entries).collect();
    if let Some(outcomes) = outcomes.filter(|_| !request.is_watch()) {
        cluster_store.current_revision().await?;
        // In this order, because the data to migrate is deleted only once the guest store exists.
        if !migration::has_source(&guest_store.config.cluster_replica()).await? && !guest_store.exists()? {
            return Ok(Some(Reply::Results(Results { outcomes, revision: 0 })));
        }
    }

    let reply = route.forward(cluster_store, request).await?;
    if reply.is_none() {
        guest_store.request();
    }
    Ok(reply)
}

/// Returns `None` if the operation needs the guest store.
fn outcome_without_entries(operation: &Operation) -> Option<Outcome> {
    let output = match operation.action.as_ref()? {
        Action::Get(()) => Output::Empty(()),
        Action::Exists(()) => Output::Boolean(false),
        Action::List(_) | Action::ListBuckets(_) => Output::Keys(KeyPage::default()),
        Action::Lease(_) => Output::Lease(Grant::default()),
        _ => return None,
    };
    Some(output.into())
}
