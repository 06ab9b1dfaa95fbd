//! Routes the calls of replicated SQLite. A server that has the requested version serves its pages, and all else goes
//! to the leader.

use bytes::Bytes;
use sqlite_proto::{Call, Databases, Reply, Request};
use storage::Store;

use super::endpoint::{self, Failure, Route};
use crate::GuestStore;

/// The [`raft::LEVEL`] from which a new leader honours the exclusive read leases of its predecessor.
const EXCLUSIVE_LEASE_LEVEL: u32 = 5;

impl endpoint::Request for Request {
    const PATH: &'static str = sqlite_proto::PATH;
    const MESSAGE_BYTES_MAX: usize = sqlite_proto::MESSAGE_BYTES_MAX;
    type Reply = Reply;

    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn namespace_uid(&mut self) -> &mut String {
        &mut self.namespace_uid
    }

    async fn execute(mut self, route: Route<'_>) -> Result<Reply, Failure> {
        let guest_store = &route.endpoint.guest_store;
        if !guest_store.exists()?
            && let Some(reply) = request_guest_store(&route, &self).await?
        {
            return Ok(reply);
        }

        let services = guest_store.services().await?;
        if !services.sqlite.can_serve_locally(&self)
            && let Some(reply) = route.forward(&services.store, &self).await?
        {
            return Ok(reply);
        }

        if let Some(Call::Sync(begin)) = &mut self.call
            && begin.wants_exclusive_lease
        {
            let members = route.endpoint.cluster_store.members();
            begin.wants_exclusive_lease = members.iter().all(|member| member.server.level >= EXCLUSIVE_LEASE_LEVEL);
        }
        Ok(services.sqlite.execute(self).await)
    }

    fn observer(&self) -> fn(&GuestStore, &Reply) {
        |store, reply| store.sqlite_metrics.observe(reply)
    }

    fn failure_reply(failure: Failure) -> Reply {
        match failure {
            Failure::Invalid(message) | Failure::Forbidden(message) => Reply::Rejected(message),
            Failure::Overloaded => Reply::Overloaded(()),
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

/// Has the guest store created, unless the request does not need it. Returns `None` if the request continues on this
/// server.
async fn request_guest_store(route: &Route<'_>, request: &Request) -> Result<Option<Reply>, Failure> {
    let cluster_store = &route.endpoint.cluster_store;
    let guest_store = &route.endpoint.guest_store;
    if matches!(request.call, Some(Call::List(()))) {
        cluster_store.current_revision().await?;
        return Ok((!guest_store.exists()?).then(|| Reply::Databases(Databases::default())));
    }

    let reply = route.forward(cluster_store, request).await?;
    if reply.is_none() {
        guest_store.request();
    }
    Ok(reply)
}
