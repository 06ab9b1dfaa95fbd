//! A write with an unknown outcome is reported as a timeout and never retried.

use async_trait::async_trait;
use storage::{
    Lease, RangeRequest, RangeResponse, SharedStore, StoreError, Txn, TxnResponse, WatchRequest, WatchStream,
};

use super::*;

/// Commits every transaction, but reports its outcome as unknown.
struct LossyStore(SharedStore);

#[async_trait]
impl Store for LossyStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        self.0.txn(txn).await?;
        Err(StoreError::UnknownOutcome("response lost".to_owned()))
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.0.range(request).await
    }

    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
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
    cluster.server = original.with_store(Arc::new(LossyStore(Arc::new(cluster.store.clone()))));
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
