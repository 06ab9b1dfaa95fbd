//! Routes the calls on topics to the leader of the cluster's store, which has their logs in its memory. They need no guest store.

use bytes::Bytes;
use storage::Store;
use topic_log::{App, Call, Reply, Request};

use super::endpoint::{self, Failure, Route};
use crate::GuestStore;

impl endpoint::Request for Request {
    const PATH: &'static str = topic_log::PATH;
    const MESSAGE_BYTES_MAX: usize = topic_log::MESSAGE_BYTES_MAX;
    type Reply = Reply;

    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn namespace_uid(&mut self) -> &mut String {
        &mut self.namespace_uid
    }

    fn is_long_poll(&self) -> bool {
        matches!(self.call, Some(Call::Follow(_)))
    }

    async fn execute(self, route: Route<'_>) -> Result<Reply, Failure> {
        let store = &route.endpoint.cluster_store;
        if let Some(reply) = route.forward(store, &self).await? {
            return Ok(reply);
        }

        // A deposed leader must not acknowledge a message that its successor's followers would miss.
        if !self.is_long_poll() {
            store.current_revision().await?;
        }
        let not_leader = || Failure::Unavailable("this server is not the leader".to_owned());
        let mut leadership = store.leadership();
        let term = leadership.borrow_and_update().ok_or_else(not_leader)?;

        // Each term has logs of its own, because another leader may have accepted messages in between.
        let app = App { namespace: format!("{term}/{}", self.namespace_uid), name: self.app };
        tokio::select! {
            reply = route.endpoint.guest_store.topics.execute(&app, self.call) => Ok(reply),
            _ = leadership.wait_for(|current| *current != Some(term)) => Err(not_leader()),
        }
    }

    fn observer(&self) -> fn(&GuestStore, &Reply) {
        |_, _| {}
    }

    fn failure_reply(failure: Failure) -> Reply {
        match failure {
            Failure::Invalid(message) => Reply::Invalid(message),
            Failure::Forbidden(message) => Reply::Forbidden(message),
            Failure::Overloaded => Reply::Throttled("the server has too many requests".to_owned()),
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
