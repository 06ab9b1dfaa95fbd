//! Requests and clients that are rejected.

use std::{sync::Arc, time::Duration};

use component_base::OsEntropy;
use storage::{Op, Store, Txn};
use tonic::Code;

use super::{Certificates, RESERVED, TestServer, differential::Clients};
use crate::{
    EtcdServer, Member, MemberError, MemberStatus, Members,
    pb::{
        DeleteRangeRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
        SnapshotRequest, TxnRequest, kv_server::Kv, maintenance_server::Maintenance, request_op::Request,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn api_server_keys_are_read_only() {
    let coracle = TestServer::start().await;
    let mut clients = Clients::new(&coracle.channel().await);
    let lease = coracle.store.lease_grant(Duration::from_secs(600)).await.unwrap();
    let key = format!("{RESERVED}core/pods/default/x");
    let op = Op::Put { key: key.clone().into(), value: "pod".into(), lease };
    coracle.store.txn(Txn { success: vec![op], ..Txn::default() }).await.unwrap();

    let found = clients.kv.range(RangeRequest { key: key.clone().into(), ..RangeRequest::default() }).await.unwrap();
    assert_eq!(found.into_inner().kvs[0].value, "pod");

    let put = |key: &str| PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
    let delete = |key: &str, end: &str| DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: false,
    };
    let mut errors = vec![clients.kv.put(put(&key)).await.unwrap_err()];
    for (start, end) in [(&key[..], ""), ("\0", "\0"), ("/", "0"), ("/registry/z", "/registry0"), ("/r", "/registry/a")]
    {
        errors.push(clients.kv.delete_range(delete(start, end)).await.unwrap_err());
    }

    let op = |request| RequestOp { request: Some(request) };
    let inner = TxnRequest { failure: vec![op(Request::RequestPut(put(&key)))], ..TxnRequest::default() };
    let outer = TxnRequest {
        success: vec![op(Request::RequestPut(put("a"))), op(Request::RequestTxn(inner))],
        ..TxnRequest::default()
    };
    errors.push(clients.kv.txn(outer).await.unwrap_err());
    errors.push(clients.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap_err());

    let alive = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
    let mut responses = clients.lease.lease_keep_alive(alive).await.unwrap().into_inner();
    errors.push(responses.message().await.unwrap_err());
    for error in errors {
        assert_eq!(error.code(), Code::PermissionDenied, "{error:?}");
        assert!(error.message().contains("keys that begin with /registry/ belong to the API server"), "{error:?}");
    }

    // Keys next to the reserved prefix are writable.
    for (start, end) in [("/registry", ""), ("/registry0", "\0"), ("\0", "/registry/")] {
        clients.kv.delete_range(delete(start, end)).await.unwrap();
    }
    clients.kv.put(put("/registry")).await.unwrap();
    assert_eq!(coracle.store.keyspace().lease_keys(lease).unwrap(), [key.as_bytes()]);
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_from_the_ca_is_required() {
    test_support::require_tool!("etcdctl");
    let mut coracle = TestServer::start().await;
    let others = Certificates::new();
    coracle.certificates.client = others.client;
    let channel = std::panic::AssertUnwindSafe(coracle.channel());

    // With TLS 1.3, the client only sees the rejection on its first read.
    let rejected = match futures::FutureExt::catch_unwind(channel).await {
        Err(_) => true,
        Ok(channel) => Clients::new(&channel)
            .kv
            .range(RangeRequest { key: "a".into(), ..RangeRequest::default() })
            .await
            .is_err_and(|status| status.code() != Code::NotFound),
    };
    assert!(rejected);

    let without = std::process::Command::new(super::tool("etcdctl"))
        .args([format!("--endpoints=https://127.0.0.1:{}", coracle.port), format!("--cacert={}", coracle.file("ca"))])
        .args(["--command-timeout=2s", "get", "a"])
        .output()
        .unwrap();
    assert!(!without.status.success());
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_requests_are_rejected_with_etcd_errors() {
    let coracle = TestServer::start().await;
    let mut clients = Clients::new(&coracle.channel().await);
    let value = vec![0; storage::MAX_REQUEST_BYTES + 1];
    let put = PutRequest { key: "a".into(), value: value.into(), ..PutRequest::default() };
    let large = clients.kv.put(put).await.unwrap_err();
    assert_eq!((large.code(), large.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
    let put = |number: usize| PutRequest { key: number.to_string().into(), ..PutRequest::default() };
    let success = (0..129).map(|number| RequestOp { request: Some(Request::RequestPut(put(number))) }).collect();
    let long = clients.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap_err();
    assert_eq!(long.message(), "etcdserver: too many operations in txn request");
    coracle.stop().await;
}

/// A [`Members`] stub that reports a corrupt replica.
struct CorruptMember;

#[tonic::async_trait]
impl Members for CorruptMember {
    fn status(&self) -> MemberStatus {
        MemberStatus { cluster: 7, id: 1, leader: 1, term: 1, index: 1, applied: 1 }
    }

    async fn list(&self, _: bool) -> Result<Vec<Member>, MemberError> {
        Ok(Vec::new())
    }

    async fn add(&self, _: Vec<String>, _: bool) -> Result<Member, MemberError> {
        Err(MemberError::NotFound)
    }

    async fn remove(&self, _: u64) -> Result<(), MemberError> {
        Err(MemberError::NotFound)
    }

    async fn update(&self, _: u64, _: Vec<String>) -> Result<(), MemberError> {
        Err(MemberError::NotFound)
    }

    async fn promote(&self, _: u64) -> Result<(), MemberError> {
        Err(MemberError::NotFound)
    }

    async fn transfer_leader(&self, _: u64) -> Result<(), MemberError> {
        Err(MemberError::NotFound)
    }

    fn health_errors(&self) -> Vec<String> {
        vec!["replica is corrupt".to_owned()]
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_replica_rejects_local_reads() {
    let coracle = TestServer::start().await;
    let store = Arc::new(coracle.store.clone());
    let keyspace = coracle.store.keyspace().clone();
    let server =
        EtcdServer::new(store, keyspace, Arc::new(CorruptMember), Arc::new(OsEntropy), &[], coracle.tasks.clone());
    let range = RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestRange(range.clone())) }];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let errors = [
        server.range(tonic::Request::new(range)).await.map(drop),
        server.txn(tonic::Request::new(txn)).await.map(drop),
        server.snapshot(tonic::Request::new(SnapshotRequest {})).await.map(drop),
    ];
    for rejected in errors {
        let rejected = rejected.unwrap_err();
        assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "etcdserver: replica is corrupt"));
    }
    coracle.stop().await;
}
