//! Routes key-value batches. Every server serves reads and watches itself, after a read barrier, and writes and the calls for
//! read leases go to the leader.

use bytes::Bytes;
use keyvalue_proto::{Reply, Request};

use super::endpoint::{self, Failure, Route};
use crate::GuestStore;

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

        // Afterwards the data is in another store, or the replica must be released.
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
        && let Some(reply) = execute_unmigrated(&route, &request).await?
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

/// Runs a batch on the cluster's store. Returns `None` if it has to run on the guest store after all.
async fn execute_unmigrated(route: &Route<'_>, request: &Request) -> Result<Option<Reply>, Failure> {
    let guest_store = &route.endpoint.guest_store;
    if !request.is_write() {
        // The read barrier may reveal the guest store, and with it that the result is stale.
        let reply = guest_store.unmigrated_keyvalue().execute(request.clone()).await;
        return Ok((!guest_store.exists()?).then_some(reply));
    }

    if let Some(reply) = route.forward(&route.endpoint.cluster_store, request).await? {
        return Ok(Some(reply));
    }
    if guest_store.outdated_server().is_some() {
        return Ok(Some(guest_store.unmigrated_keyvalue().execute(request.clone()).await));
    }
    guest_store.request();
    Ok(None)
}
