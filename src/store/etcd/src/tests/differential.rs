//! Differential tests: the same requests to Coracle and to a real etcd must produce the same responses, error codes and
//! messages, and the same history hash.

use std::{
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use proptest::{collection::vec, option, prelude::*, strategy::ValueTree, test_runner::TestRunner};
use tonic::{Status, transport::Channel};

use super::{TestServer, tool};
use crate::pb::{
    CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest, KeyValue, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    compare::TargetUnion, kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    request_op, response_op, watch_client::WatchClient,
};

/// The gRPC clients for one server.
pub(super) struct Clients {
    pub(super) kv: KvClient<Channel>,
    pub(super) lease: LeaseClient<Channel>,
    pub(super) maintenance: MaintenanceClient<Channel>,
    pub(super) watch: WatchClient<Channel>,
}

impl Clients {
    pub(super) fn new(channel: &Channel) -> Self {
        Self {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()),
        }
    }
}

/// A real etcd process.
pub(super) struct Etcd {
    child: Child,
    clients: Clients,
}

impl std::ops::Deref for Etcd {
    type Target = Clients;

    fn deref(&self) -> &Clients {
        &self.clients
    }
}

impl std::ops::DerefMut for Etcd {
    fn deref_mut(&mut self) -> &mut Clients {
        &mut self.clients
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Etcd {
    pub(super) async fn start(dir: &Path) -> Self {
        // Bind both ports before releasing either, so that they differ.
        let free = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [client, peer] = free.map(|free| format!("http://{}", free.local_addr().unwrap()));
        let mut command = Command::new(tool("etcd"));
        command.arg("--data-dir").arg(dir).args(["--unsafe-no-fsync", "--log-level=error", "--name=default"]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer]);

        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let started = Instant::now();
        let channel = loop {
            match Channel::from_shared(client.clone()).unwrap().connect().await {
                Ok(channel) => break channel,
                Err(error) => assert!(started.elapsed() < Duration::from_secs(30), "etcd is not listening: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let mut etcd = Self { child, clients: Clients::new(&channel) };
        let all = RangeRequest { key: "a".into(), ..RangeRequest::default() };

        // etcd listens before it has elected itself.
        while etcd.kv.range(all.clone()).await.is_err() {
            assert!(started.elapsed() < Duration::from_secs(30), "etcd is not responding");
        }
        etcd
    }
}

#[derive(Debug, Clone)]
enum Step {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    HashKv(HashKvRequest),
}

fn key() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![
        8 => prop_oneof![Just("a"), Just("ab"), Just("a\0"), Just("b"), Just("c"), Just("\0")].prop_map(Into::into),
        1 => Just(bytes::Bytes::new()),
    ]
}

fn end() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![4 => Just(""), 2 => Just("\0"), 1 => Just("b"), 1 => Just("c"), 1 => Just("a")].prop_map(Into::into)
}

fn lease() -> impl Strategy<Value = i64> {
    prop_oneof![6 => Just(0), 2 => Just(100), 1 => Just(101), 1 => Just(102)]
}

/// Generates revisions in the range that a run reaches.
fn revision() -> impl Strategy<Value = i64> {
    prop_oneof![3 => Just(0), 2 => 1..60i64, 1 => 0..3i64]
}

fn range() -> impl Strategy<Value = RangeRequest> {
    let bounds = (revision(), revision(), revision(), revision());
    let order = (prop_oneof![4 => Just(0), 2 => 1..3i32], 0..5i32, prop_oneof![Just(0), 0..4i64]);
    (key(), end(), revision(), option::weighted(0.3, bounds), order, any::<(bool, bool, bool)>()).prop_map(
        |(
            key,
            range_end,
            revision,
            bounds,
            (sort_order, sort_target, limit),
            (serializable, keys_only, count_only),
        )| {
            let (min_mod_revision, max_mod_revision, min_create_revision, max_create_revision) =
                bounds.unwrap_or_default();
            RangeRequest {
                key,
                range_end,
                revision,
                // The order of ties is unspecified, so a limit could select different keys.
                limit: if sort_target == 0 { limit } else { 0 },
                sort_order,
                sort_target,
                serializable,
                keys_only,
                count_only: count_only && keys_only,
                min_mod_revision,
                max_mod_revision,
                min_create_revision,
                max_create_revision,
            }
        },
    )
}

fn put() -> impl Strategy<Value = PutRequest> {
    let rare = || proptest::bool::weighted(0.15);
    (key(), prop_oneof![Just(""), Just("x"), Just("yy")], lease(), any::<bool>(), rare(), rare()).prop_map(
        |(key, value, lease, prev_kv, ignore_value, ignore_lease)| PutRequest {
            key,
            value: value.into(),
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn delete() -> impl Strategy<Value = DeleteRangeRequest> {
    (key(), end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| DeleteRangeRequest { key, range_end, prev_kv })
}

fn compare() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        (-1..3i64).prop_map(|n| (0, TargetUnion::Version(n))),
        (-3..40i64).prop_map(|n| (1, TargetUnion::CreateRevision(n))),
        (-3..40i64).prop_map(|n| (2, TargetUnion::ModRevision(n))),
        prop_oneof![Just(""), Just("x")].prop_map(|n| (3, TargetUnion::Value(n.into()))),
        lease().prop_map(|n| (4, TargetUnion::Lease(n))),
    ];

    (0..4i32, target, key(), end(), proptest::bool::weighted(0.9)).prop_map(
        |(result, (target, union), key, range_end, given)| Compare {
            result,
            target,
            key,
            range_end,
            target_union: given.then_some(union),
        },
    )
}

fn op() -> impl Strategy<Value = RequestOp> {
    let op = prop_oneof![
        3 => range().prop_map(request_op::Request::RequestRange),
        3 => put().prop_map(request_op::Request::RequestPut),
        // Exclude a deliberate difference: etcd allows a put and an unbounded delete of the same key.
        2 => delete().prop_filter("bounded", |delete| delete.range_end != "\0")
            .prop_map(request_op::Request::RequestDeleteRange),
    ];
    option::weighted(0.97, op).prop_map(|request| RequestOp { request })
}

fn txn() -> impl Strategy<Value = TxnRequest> {
    let flat =
        || {
            (vec(compare(), 0..3), vec(op(), 0..4), vec(op(), 0..3))
                .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
        };
    // At most one nested transaction, because conflicts between siblings are a deliberate difference.
    (flat(), option::weighted(0.3, flat())).prop_map(|(mut outer, inner)| {
        outer.success.extend(inner.map(|inner| RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }));
        outer
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => range().prop_map(Step::Range),
        6 => put().prop_map(Step::Put),
        3 => delete().prop_map(Step::Delete),
        6 => txn().prop_map(Step::Txn),
        1 => (0..60i64).prop_map(|revision| Step::Compact(CompactionRequest { revision, physical: true })),
        1 => (prop_oneof![Just(100i64), Just(101)], prop_oneof![Just(0i64), Just(700), Just(10_000_000_000)])
            .prop_map(|(id, ttl)| Step::Grant(LeaseGrantRequest { id, ttl })),
        1 => (100..103i64).prop_map(|id| Step::Revoke(LeaseRevokeRequest { id })),
        1 => (100..103i64, any::<bool>())
            .prop_map(|(id, keys)| Step::TimeToLive(LeaseTimeToLiveRequest { id, keys })),
        1 => (0..60i64).prop_map(|revision| Step::HashKv(HashKvRequest { revision })),
    ]
}

/// Clears the header fields that differ between any two clusters.
fn strip(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        header.cluster_id = 0;
        header.member_id = 0;
        header.raft_term = 0;
    }
}

/// Sorts ties by key, since their order is unspecified.
fn sort_ties(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let rank = |kv: &KeyValue| match request.sort_target {
        1 => kv.version,
        2 => kv.create_revision,
        3 => kv.mod_revision,
        _ => 0,
    };
    let by_value = request.sort_target == 4;
    kvs.chunk_by_mut(|a, b| rank(a) == rank(b) && (!by_value || a.value == b.value || request.keys_only))
        .for_each(|ties| ties.sort_by(|a, b| a.key.cmp(&b.key)));
}

fn sort_txn_ties(request: &TxnRequest, succeeded: bool, responses: &mut [ResponseOp]) {
    let ops = if succeeded { &request.success } else { &request.failure };
    for (op, response) in ops.iter().zip(responses) {
        match (&op.request, &mut response.response) {
            (Some(request_op::Request::RequestRange(range)), Some(response_op::Response::ResponseRange(found))) => {
                sort_ties(range, &mut found.kvs);
            }
            (Some(request_op::Request::RequestTxn(inner)), Some(response_op::Response::ResponseTxn(done))) => {
                sort_txn_ties(inner, done.succeeded, &mut done.responses);
            }
            _ => {}
        }
    }
}

/// Runs a step and returns the normalized response as a string.
async fn execute(to: &mut Clients, step: &Step) -> String {
    macro_rules! call {
        ($client:ident.$method:ident($request:expr) $(, $sort_ties:expr)?) => {
            match to.$client.$method($request.clone()).await {
                Ok(response) => {
                    #[allow(unused_mut)]
                    let mut response = response.into_inner();
                    strip(&mut response.header);
                    $($sort_ties(&mut response);)?
                    format!("{response:#?}")
                }
                Err(status) => format_status(&status),
            }
        };
    }

    match step {
        Step::Range(request) => {
            call!(kv.range(request), |found: &mut crate::pb::RangeResponse| sort_ties(request, &mut found.kvs))
        }
        Step::Put(request) => call!(kv.put(request)),
        Step::Delete(request) => call!(kv.delete_range(request)),
        Step::Txn(request) => call!(kv.txn(request), |done: &mut crate::pb::TxnResponse| sort_txn_ties(
            request,
            done.succeeded,
            &mut done.responses
        )),
        Step::Compact(request) => call!(kv.compact(request)),
        Step::Grant(request) => call!(lease.lease_grant(request)),
        Step::Revoke(request) => call!(lease.lease_revoke(request)),
        Step::TimeToLive(request) => {
            call!(lease.lease_time_to_live(request), |ttl_response: &mut crate::pb::LeaseTimeToLiveResponse| {
                ttl_response.ttl = ttl_response.ttl.signum();
                ttl_response.keys.sort();
            })
        }
        Step::HashKv(request) => call!(maintenance.hash_kv(request)),
    }
}

fn format_status(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_etcd() {
    test_support::require_tool!("etcdctl");
    let dir = tempfile::tempdir().unwrap();
    let mut runner = TestRunner::deterministic();

    // Start fresh servers for each round, because most edge cases occur at small revisions.
    for round in 0..8 {
        let coracle = TestServer::start_with_reserved(None).await;
        let mut coracle_clients = Clients::new(&coracle.channel().await);
        let mut etcd = Etcd::start(&dir.path().join(format!("etcd-{round}"))).await;
        for number in 0..150 {
            let step = step().new_tree(&mut runner).unwrap().current();
            let (expected, found) = tokio::join!(execute(&mut etcd, &step), execute(&mut coracle_clients, &step));
            assert_eq!(found, expected, "round {round}, step {number}: {step:#?}");

            // Such a lease gets the minimum TTL. On a slow host, it would expire at a different step in each server.
            if let Step::Grant(LeaseGrantRequest { id, ttl: 0 }) = step {
                let revoke = Step::Revoke(LeaseRevokeRequest { id });
                assert_eq!(execute(&mut coracle_clients, &revoke).await, execute(&mut etcd, &revoke).await);
            }
        }
        let hash = Step::HashKv(HashKvRequest { revision: 0 });
        assert_eq!(execute(&mut coracle_clients, &hash).await, execute(&mut etcd, &hash).await);
        coracle.stop().await;
    }
}
