//! How store errors reach the client.

use async_trait::async_trait;
use storage::{
    Lease, RangeRequest, RangeResponse, SharedStore, StoreError, Txn, TxnResponse, WatchRequest, WatchStream,
};

use super::*;

#[derive(PartialEq, Eq)]
enum Fault {
    /// Every transaction is committed, but its outcome is reported as unknown.
    LostResponse,
    /// Reads from the local replica fail.
    UnreadableReplica,
}

struct FaultyStore(SharedStore, Fault);

#[async_trait]
impl Store for FaultyStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        let response = self.0.txn(txn).await?;
        if self.1 == Fault::LostResponse {
            return Err(StoreError::UnknownOutcome("response lost".to_owned()));
        }
        Ok(response)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.0.range(request).await
    }

    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        if self.1 == Fault::UnreadableReplica {
            return Err(StoreError::Io("bad sector".to_owned()));
        }
        self.0.range_local(request)
    }

    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        self.0.watch(request)
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.0.compact(revision).await
    }

    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn compacted_revision(&self) -> u64 {
        self.0.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.0.lease_grant(ttl).await
    }

    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        self.0.lease_grant_with_id(id, ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.0.lease_keep_alive(id).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.0.lease_remaining(id).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.0.lease_revoke(id).await
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.0.set_alarm(alarm, raised).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_write_with_lost_response_is_timeout_not_conflict() {
    let mut cluster = Cluster::start().await;
    let (_, mut object) = cluster.call("POST", CONFIG_MAPS, Some(config_map("a"))).await;
    let path = format!("{CONFIG_MAPS}/a");
    let original = cluster.server.clone();
    cluster.server = original.with_store(Arc::new(FaultyStore(Arc::new(cluster.store.clone()), Fault::LostResponse)));
    object["data"]["k"] = "w".into();
    let (status, reply) = cluster.call("PUT", &path, Some(object)).await;
    assert_eq!((status, reply["reason"].as_str()), (StatusCode::GATEWAY_TIMEOUT, Some("Timeout")), "{reply}");

    let (status, reply) = cluster.call("POST", CONFIG_MAPS, Some(config_map("b"))).await;
    assert_eq!((status, reply["reason"].as_str()), (StatusCode::GATEWAY_TIMEOUT, Some("Timeout")), "{reply}");
    cluster.server = original;
    assert_eq!(cluster.call("GET", &path, None).await.1["data"]["k"], "w");
    assert_eq!(cluster.call("GET", &format!("{CONFIG_MAPS}/b"), None).await.0, StatusCode::OK);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_event_is_an_internal_error_and_not_missing() {
    let cidr = "127.96.0.0/16".parse::<ipnet::Ipv4Net>().unwrap().into();
    let cluster = Cluster::start_on(&[], cidr, |store| Arc::new(FaultyStore(store, Fault::UnreadableReplica))).await;
    let (events, event) = ("/api/v1/namespaces/default/events", json!({"metadata": {"name": "e"}}));
    assert_eq!(cluster.call("POST", events, Some(event.clone())).await.0, StatusCode::CREATED);

    for (method, body) in [("GET", None), ("DELETE", None), ("PATCH", Some(json!({}))), ("PUT", Some(event))] {
        let (status, reply) = cluster.call(method, &format!("{events}/e"), body).await;
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{method}: {reply}");
        assert!(reply["message"].as_str().unwrap().contains("bad sector"), "{method}: {reply}");
    }
    cluster.stop().await;
}
