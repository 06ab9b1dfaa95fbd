//! The client that asks both.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use component_base::Gather;
use etcd::pb::{
    Compare, MemberListRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest, WatchCreateRequest,
    WatchRequest,
    cluster_client::ClusterClient,
    compare::{CompareTarget, TargetUnion},
    kv_client::KvClient,
    maintenance_client::MaintenanceClient,
    request_op,
    watch_client::WatchClient,
    watch_request::RequestUnion,
};
use futures::future::{join_all, try_join_all};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use sha2::{Digest, Sha256};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::TlsConnector;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;

use super::members::Members;
use crate::{cluster::in_time, error::BenchError};

const CONNECTIONS: usize = 8;
const VALUE_BYTES: usize = 1 << 10;
/// The keys that are read.
const READ: usize = 1000;
const LISTED: i64 = 100;

/// The members of a cluster, and connections to them.
pub struct Servant {
    channels: Vec<Channel>,
}

/// What every client does again and again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// Writes a new key.
    Put,
    /// Reads one key.
    Get,
    /// Reads a hundred keys.
    List,
    /// Creates a key if it is not there.
    Create,
}

/// What came of a load.
pub struct Done {
    /// How long it lasted.
    pub took: Duration,
    /// How long each request took.
    pub times: Vec<Duration>,
}

fn failed(status: Status) -> BenchError {
    BenchError::Other(format!("{:?}: {}", status.code(), status.message()))
}

/// Connects to the member that serves at `port`, as soon as it does.
async fn connect(client: &ClientConfig, port: u16) -> Channel {
    let connector = TlsConnector::from(Arc::new(client.clone()));
    let connect = service_fn(move |_| {
        let connector = connector.clone();
        async move {
            let stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::try_from("localhost").map_err(std::io::Error::other)?;
            // As etcd's own client gathers what it sends.
            connector.connect(name, stream).await.map(Gather::new).map(TokioIo::new)
        }
    });
    loop {
        match Endpoint::from_static("http://localhost").connect_with_connector(connect.clone()).await {
            Ok(channel) => return channel,
            // It has just been started.
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

impl Servant {
    /// Connects to all members alike, and writes what will be read.
    pub async fn connect(members: &Members) -> Result<Self, BenchError> {
        let ports = members.ports.iter().cycle().take(CONNECTIONS);
        let servant = Self { channels: join_all(ports.map(|port| connect(&members.client, *port))).await };
        servant.all_vote(members.ports.len()).await;
        let mut kv = servant.kv(0);
        for number in 0..READ {
            let put = put(format!("read/{number:08}"));
            // A server that listens may still have to elect itself.
            while kv.put(put.clone()).await.is_err() {
                tokio::task::yield_now().await;
            }
        }
        Ok(servant)
    }

    /// Connects to the member that leads alone.
    pub async fn connect_to_leader(members: &Members) -> Result<Self, BenchError> {
        for port in &members.ports {
            let mut member = MaintenanceClient::new(connect(&members.client, *port).await);
            let status = member.status(StatusRequest {}).await.map_err(failed)?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                let channels = (0..CONNECTIONS).map(|_| connect(&members.client, *port));
                return Ok(Self { channels: join_all(channels).await });
            }
        }
        Err(BenchError::Other("no member says that it leads".to_owned()))
    }

    /// Returns when so many members belong to the cluster and vote.
    async fn all_vote(&self, count: usize) {
        let mut cluster = ClusterClient::new(self.channels[0].clone());
        loop {
            let listed = cluster.member_list(MemberListRequest { linearizable: true }).await;
            let members = listed.map(|list| list.into_inner().members).unwrap_or_default();
            if members.iter().filter(|member| !member.is_learner).count() == count {
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    fn kv(&self, client: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[client % CONNECTIONS].clone()).max_decoding_message_size(usize::MAX)
    }

    /// `clients` do it one request after the other for `duration`.
    pub async fn load(&self, load: Load, clients: usize, duration: Duration) -> Result<Done, BenchError> {
        static LOADS: AtomicUsize = AtomicUsize::new(0);
        let own = LOADS.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        let runs = (0..clients).map(|client| {
            let mut kv = self.kv(client);
            tokio::spawn(async move {
                let mut times = Vec::new();
                while begun.elapsed() < duration {
                    let number = times.len();
                    let before = Instant::now();
                    once(&mut kv, load, own, client, number).await?;
                    times.push(before.elapsed());
                }
                Ok::<_, Status>(times)
            })
        });
        let runs = try_join_all(runs).await.map_err(|error| BenchError::Other(error.to_string()))?;
        let took = begun.elapsed();
        let times: Vec<_> = runs.into_iter().collect::<Result<Vec<_>, _>>().map_err(failed)?;
        Ok(Done { took, times: times.into_iter().flatten().collect() })
    }

    /// `watchers` watch one key; how long after each of `rounds` puts the last of them has heard of it.
    pub async fn watch(&self, watchers: usize, rounds: usize) -> Result<Vec<Duration>, BenchError> {
        let (heard, mut hearing) = mpsc::unbounded_channel();
        let mut asking = Vec::new();
        for (index, channel) in self.channels.iter().enumerate() {
            let count = (index..watchers).step_by(CONNECTIONS).count();
            let (requests, stream) = mpsc::channel(count.max(1));
            for _ in 0..count {
                let create = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
                let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                requests.try_send(request).map_err(|error| BenchError::Other(error.to_string()))?;
            }
            let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
            let mut answers = WatchClient::new(channel.clone()).watch(stream).await.map_err(failed)?.into_inner();
            asking.push(requests);
            let heard = heard.clone();
            tokio::spawn(async move {
                while let Ok(Some(answer)) = answers.message().await {
                    let count = if answer.created { 1 } else { answer.events.len() };
                    if heard.send(count).is_err() {
                        break;
                    }
                }
            });
        }
        let mut wait = async || {
            let all = async {
                let mut count = 0;
                while count < watchers {
                    count += hearing.recv().await.unwrap_or(watchers);
                }
                Ok(())
            };
            in_time("what all watchers wait for", all).await
        };
        wait().await?;
        let mut kv = self.kv(0);
        let mut times = Vec::new();
        for _ in 0..rounds {
            let before = Instant::now();
            kv.put(put("watched".to_owned())).await.map_err(failed)?;
            wait().await?;
            times.push(before.elapsed());
        }
        Ok(times)
    }
}

fn put(key: String) -> PutRequest {
    static VALUE: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0..=u8::MAX).flat_map(|seed| Sha256::digest([seed])).take(VALUE_BYTES).collect());
    PutRequest { key: key.into(), value: VALUE.as_slice().into(), ..PutRequest::default() }
}

/// One request of `client`; keys that are written are those of its load alone, which is the `own`-th.
async fn once(kv: &mut KvClient<Channel>, load: Load, own: usize, client: usize, number: usize) -> Result<(), Status> {
    let read = format!("read/{:08}", (client * 7919 + number * 104_729) % READ);
    match load {
        Load::Put => kv.put(put(format!("put/{own}/{client}/{number:08}"))).await.map(|_| ()),
        Load::Get => kv.range(RangeRequest { key: read.into(), ..RangeRequest::default() }).await.map(|_| ()),
        Load::List => {
            let range =
                RangeRequest { key: read.into(), range_end: "read0".into(), limit: LISTED, ..RangeRequest::default() };
            kv.range(range).await.map(|_| ())
        }
        Load::Create => {
            let key = format!("created/{client}/{number:08}");
            let absent = Compare {
                target: CompareTarget::Mod.into(),
                key: key.clone().into(),
                target_union: Some(TargetUnion::ModRevision(0)),
                ..Compare::default()
            };
            let create = RequestOp { request: Some(request_op::Request::RequestPut(put(key))) };
            let txn = TxnRequest { compare: vec![absent], success: vec![create], failure: Vec::new() };
            kv.txn(txn).await.map(|_| ())
        }
    }
}
