//! The `Maintenance` service: alarms, status, defragmentation, hashes and snapshots.

use bytes::Bytes;
use prost::Message;
use storage::{Alarm, AlarmKind, StoreError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{
    ETCD_VERSION, EtcdServer,
    convert::unsigned,
    error,
    pb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest,
        DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
        MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
        alarm_request::AlarmAction, maintenance_server::Maintenance,
    },
    server::signed,
    snapshot::{self, Hasher},
};

/// Converts a protobuf alarm type. `None` matches any alarm.
fn alarm_kind(number: AlarmType) -> Option<AlarmKind> {
    match number {
        AlarmType::None => None,
        AlarmType::Nospace => Some(AlarmKind::NoSpace),
        AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    }
}

impl From<Alarm> for AlarmMember {
    fn from(alarm: Alarm) -> Self {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => AlarmType::Nospace,
            AlarmKind::Corrupt => AlarmType::Corrupt,
        };
        Self { member_id: alarm.member, alarm: kind.into() }
    }
}

impl EtcdServer {
    /// Returns the member's health errors, followed by the active alarms in etcd's format.
    fn health_errors(&self) -> Vec<String> {
        let alarms = self.keyspace.alarms().into_iter().map(|alarm| {
            let kind = AlarmMember::from(alarm).alarm().as_str_name();
            format!("memberID:{} alarm:{kind} ", alarm.member)
        });
        self.members.health_errors().into_iter().chain(alarms).collect()
    }
}

/// The size of a snapshot chunk, as in etcd.
const BLOB_BYTES: usize = 32 << 10;
/// Number of snapshot chunks buffered for the client.
const BLOB_QUEUE_CAPACITY: usize = 16;

#[tonic::async_trait]
impl Maintenance for EtcdServer {
    /// Lists, raises or disarms alarms. Members also raise and disarm them automatically.
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let request = request.into_inner();
        let (member, kind) = (request.member_id, alarm_kind(request.alarm()));
        let raised = self.keyspace.alarms().into_iter().filter(|alarm| match request.action() {
            AlarmAction::Get => (member == 0 || alarm.member == member) && kind.is_none_or(|kind| alarm.kind == kind),
            AlarmAction::Activate | AlarmAction::Deactivate => alarm.member == member && Some(alarm.kind) == kind,
        });
        let mut alarms: Vec<Alarm> = raised.collect();
        match (request.action(), kind) {
            (AlarmAction::Activate, Some(kind)) => {
                let alarm = Alarm { member, kind };
                self.store.set_alarm(alarm, true).await.map_err(error::from_store)?;
                alarms = vec![alarm];
            }
            (AlarmAction::Deactivate, Some(_)) => {
                for alarm in &alarms {
                    self.store.set_alarm(*alarm, false).await.map_err(error::from_store)?;
                }
            }
            _ => {}
        }

        let alarms = alarms.into_iter().map(Into::into).collect();
        Ok(Response::new(AlarmResponse { header: self.current_header(), alarms }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let size = self.read_local(|keyspace| keyspace.size()).await?;
        let status = self.members.status();
        let members = self.members.list(false).await.map_err(error::from_member)?;
        Ok(Response::new(StatusResponse {
            header: self.current_header(),
            version: ETCD_VERSION.to_owned(),
            db_size: signed(size.files),
            leader: status.leader,
            raft_index: status.index,
            raft_term: status.term,
            raft_applied_index: status.applied,
            errors: self.health_errors(),
            db_size_in_use: signed(size.in_use.min(size.files)),
            is_learner: members.iter().any(|member| member.id == status.id && member.learner),
        }))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        self.read_local(|keyspace| {
            keyspace.defragment();
            Ok(())
        })
        .await?;
        Ok(Response::new(DefragmentResponse { header: self.current_header() }))
    }

    /// Hashes everything that a snapshot contains.
    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let hash = self
            .read_local(|keyspace| {
                let mut hasher = Hasher::default();
                snapshot::write_buckets(&keyspace.dump(), &mut hasher)?;
                Ok(hasher.sum())
            })
            .await?;
        Ok(Response::new(HashResponse { header: self.current_header(), hash }))
    }

    /// Returns the same hash as etcd does for the same history.
    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let revision = unsigned(request.get_ref().revision);
        let (hash, current, compacted) = self
            .read_local(move |keyspace| {
                let dump = keyspace.dump();
                let (current, compacted) = (dump.revision, dump.compacted);
                if revision > current {
                    return Err(StoreError::FutureRevision { requested: revision, current });
                }
                if revision > 0 && revision <= compacted {
                    return Err(StoreError::Compacted { requested: revision, compacted });
                }

                let until = if revision == 0 { current } else { revision };
                let mut hasher = Hasher::new(snapshot::KEY);
                dump.changes(until, until, |change| {
                    hasher.add(&snapshot::key(&change), &snapshot::value(change).encode_to_vec());
                    Ok::<_, StoreError>(())
                })?;
                Ok((hasher.sum(), current, compacted))
            })
            .await?;

        // As in etcd, -1 means that nothing has been compacted.
        let compact_revision = if compacted == 0 { -1 } else { signed(compacted) };
        Ok(Response::new(HashKvResponse { header: self.header(current), hash, compact_revision }))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        self.check_healthy()?;
        let (blobs, stream) = mpsc::channel(BLOB_QUEUE_CAPACITY);
        let (keyspace, header) = (self.keyspace.clone(), self.current_header());
        tokio::task::spawn_blocking(move || {
            let send = |blob: Bytes, remaining_bytes: u64| {
                let response = SnapshotResponse { header, remaining_bytes, blob };
                blobs.blocking_send(Ok(response)).map_err(|_| std::io::Error::other("the client disconnected"))
            };
            if let Err(error) = snapshot::write(&keyspace, BLOB_BYTES, send) {
                tracing::warn!(%error, "failed to stream snapshot");
                // This fails if the client has disconnected.
                let _ = blobs.blocking_send(Err(Status::unavailable(format!("etcdserver: {error}"))));
            }
        });

        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        self.members.transfer_leader(request.get_ref().target_id).await.map_err(error::from_member)?;
        Ok(Response::new(MoveLeaderResponse { header: self.current_header() }))
    }

    async fn downgrade(&self, _: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        Err(Status::unimplemented("etcdserver: downgrade is not supported"))
    }
}
