//! The client side of openraft's network traits.

use std::{
    future::Future,
    io,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use openraft::{
    OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Channel, Peer, PeerError, Peers, Response,
    connection::CallError,
    message::{self, VoteBody, kind},
    pipeline, snapshot,
};
use crate::{
    Server, SnapshotData, TypeConfig,
    types::{Append, AppendResult, Snapshot, Vote},
};

/// How long a voter may take to sync its vote, after the batch that it is already syncing.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a leader that must not replicate checks that again.
const GATE_RETRY_DELAY: Duration = Duration::from_millis(20);

type Error = RPCError<TypeConfig>;
type Replies<'s> = Pin<Box<dyn Stream<Item = Result<AppendResult, Error>> + Send + 's>>;

/// openraft's factory for per-peer clients.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
}

/// The RPC client for one peer.
#[derive(Clone)]
pub(crate) struct Client {
    peer: Arc<Peer>,
    /// The channel that carries this client's appends.
    channel: Channel,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, server: &Server) -> Client {
        Client { peer: self.peers.get(target, server), channel: Channel::Bulk }
    }

    async fn new_heartbeat_client(&mut self, target: u64, server: &Server) -> Client {
        Client { peer: self.peers.get(target, server), channel: Channel::Control }
    }
}

fn unreachable(error: &PeerError) -> Error {
    Unreachable::from_string(error).into()
}

fn network_error(error: &CallError) -> Error {
    NetworkError::from_string(error).into()
}

impl Client {
    /// Makes a unary JSON call that fails after `limit`. openraft never cancels these calls.
    async fn call_json<T: DeserializeOwned>(
        &self,
        kind: u8,
        request: &impl Serialize,
        limit: Duration,
    ) -> Result<T, Error> {
        let call = async {
            let connection = self.peer.connection(Channel::Control).await.map_err(|error| unreachable(&error))?;
            connection.call(kind, message::json(request)).await.map_err(|error| network_error(&error))
        };
        match timeout(limit, call).await.map_err(NetworkError::from_string)?? {
            Response::Done(body) => {
                serde_json::from_slice(&body).map_err(|error| NetworkError::from_string(error).into())
            }
            other => Err(Unreachable::from_string(format!("unexpected response: {other:?}")).into()),
        }
    }

    /// Fails during startup, and while this member is out of service, even before it has transferred leadership.
    async fn check_may_replicate(&self) -> Result<(), Unreachable<TypeConfig>> {
        if self.peer.local.service.may_replicate() {
            return Ok(());
        }

        // openraft backs off only when it reads a batch, so it would retry at once.
        sleep(GATE_RETRY_DELAY).await;
        Err(Unreachable::from_string("this server is out of service"))
    }

    async fn append<S>(&self, input: S) -> Result<Replies<'static>, Error>
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        self.check_may_replicate().await?;
        let connection = self.peer.connection(self.channel).await.map_err(|error| unreachable(&error))?;
        Ok(pipeline::open(&connection, input).map_err(|error| network_error(&error))?.err_into().boxed())
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, append: Append, _option: RPCOption) -> Result<AppendResult, Error> {
        let reply = self.append(stream::iter([append])).await?.next().await;
        reply.ok_or_else(|| NetworkError::from_string("append stream ended without a response"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> futures::future::BoxFuture<'s, Result<Replies<'s>, Error>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        async move { self.append(input).await.map(|replies| replies as Replies<'s>) }.boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        let body = VoteBody::from(request);
        let mut call = pin!(self.call_json(kind::VOTE, &body, VOTE_TIMEOUT));

        // A late voter that responds to a ping is waiting for its disk. A failed one must not delay the next election.
        let is_syncing = async {
            sleep(option.hard_ttl()).await;
            let connection = self.peer.connection(Channel::Control).await.ok()?;
            connection.ping().await.ok()
        };
        tokio::select! {
            response = &mut call => response,
            Some(()) = is_syncing => {
                let _step = self.peer.local.elections.begin_step();
                call.await
            }
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        let elections = &self.peer.local.elections;
        if elections.is_in_progress() {
            return Err(Unreachable::from_string("an election is in progress").into());
        }

        let started = Instant::now();
        let response = self.call_json(kind::PRE_VOTE, &VoteBody::from(request), option.hard_ttl()).await?;
        elections.record_round_trip(started.elapsed());
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.check_may_replicate().await?;
        let sent = tokio::select! {
            sent = snapshot::send(&self.peer, vote, snapshot, false) => sent,
            closed = cancel => return Err(closed.into()),
        };
        sent.map(SnapshotResponse::new).map_err(|error| {
            tracing::warn!(server = self.peer.id, %error, "failed to send snapshot; will retry");
            // `Unreachable` makes openraft back off before the next attempt.
            Unreachable::new(&io::Error::other(error.to_string())).into()
        })
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Error> {
        let response: TransferLeaderResponse<TypeConfig> =
            self.call_json(kind::TRANSFER, &request, option.hard_ttl()).await?;
        if response.is_ok() && *request.to_node_id() == self.peer.id {
            self.peer.local.elections.record_transfer(request.from_leader().leader_id);
        }
        Ok(response)
    }
}
