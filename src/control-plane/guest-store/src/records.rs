//! The guest store's records in the cluster's store. One transaction writes both, and only a key rotation changes them.
//!
//! | key | value |
//! |---|---|
//! | `/coracle/guest-store/v1/bootstrap` | [`Bootstrap`] as JSON |
//! | `/coracle/wrapped-keys/guest-store` | the secret of the [`DataKey`], encrypted like a Secret |

use std::{collections::BTreeMap, time::Duration};

use component_base::Entropy;
use encryption::{DataKey, KeyId, Keyring};
use futures::StreamExt;
use guest_data::Replica;
use raft::{RaftStore, Server};
use secret_encryption::WRAPPED_KEYS;
use serde::{Deserialize, Serialize};
use storage::{Compare, CompareOp, KeyRange, KeyValue, Op, RangeRequest, Store, StoreError, Txn, WatchRequest};
use tokio::time::sleep;

/// The prefix of the guest store's own keys, in either store.
pub const PREFIX: &str = "/coracle/guest-store/v1/";
pub(crate) const BOOTSTRAP: &str = "/coracle/guest-store/v1/bootstrap";
/// The delay before a replica that is out of service, or lacks an encryption key, is read again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The first membership of the group.
#[derive(Serialize, Deserialize)]
pub(crate) struct Bootstrap {
    /// The cluster ID. A restored cluster has another, and assigns the same member IDs to other servers.
    pub cluster: String,
    pub voters: BTreeMap<u64, Server>,
}

impl Bootstrap {
    pub fn decode(record: &KeyValue) -> Result<Self, StoreError> {
        serde_json::from_slice(&record.value).map_err(|error| corrupt(BOOTSTRAP, error.to_string()))
    }

    /// Returns the transaction that creates the records, unless they exist. It must pass through the encryption of Secrets.
    pub fn create(&self, entropy: &dyn Entropy) -> Txn {
        let mut secret = vec![0; DataKey::BYTES];
        entropy.fill(&mut secret);
        let value = serde_json::to_vec(self).expect("serializing to JSON cannot fail");

        Txn {
            compare: vec![Compare::Version { key: BOOTSTRAP.into(), op: CompareOp::Equal, value: 0 }],
            success: vec![
                Op::Put { key: BOOTSTRAP.into(), value: value.into(), lease: 0 },
                Op::Put { key: data_key_name().into(), value: secret.into(), lease: 0 },
            ],
            failure: Vec::new(),
        }
    }
}

/// Whether the local replica has the records at `revision`, or at its latest.
pub(crate) fn exist(cluster_store: &RaftStore, revision: Option<u64>) -> Result<bool, StoreError> {
    let request = RangeRequest { revision, count_only: true, ..RangeRequest::new(KeyRange::key(BOOTSTRAP)) };
    Ok(cluster_store.range_local(&request)?.count > 0)
}

/// Waits until `decrypted`, the cluster's store behind the encryption of Secrets, returns the data encryption key.
pub(crate) async fn wait_for_data_key(decrypted: &dyn Store) -> Result<DataKey, StoreError> {
    data_key(&wait_for(decrypted, &data_key_name()).await.value)
}

/// Reads the data encryption key from a copy of the cluster's store, whose Secrets are encrypted with `keys`.
pub(crate) fn unwrap_data_key(cluster: &Replica, keys: &Keyring) -> Result<DataKey, StoreError> {
    let name = data_key_name();
    let value = cluster.get(&name.clone().into())?.ok_or_else(|| corrupt(&name, "it is missing".to_owned()))?;
    // The store is plaintext until its first rotation.
    if KeyId::of(&value).is_none() {
        return data_key(&value);
    }
    data_key(&keys.decrypt(name.as_bytes(), &value).map_err(|error| corrupt(&name, error.to_string()))?)
}

fn data_key(secret: &[u8]) -> Result<DataKey, StoreError> {
    let secret = secret.try_into().map_err(|_| corrupt(&data_key_name(), "it failed to decrypt".to_owned()))?;
    Ok(DataKey::new(secret))
}

/// Waits until the local replica has `key`.
pub(crate) async fn wait_for(store: &dyn Store, key: &str) -> KeyValue {
    let range = KeyRange::key(key.to_owned());
    loop {
        let changes = store.watch(WatchRequest { range: range.clone(), start_revision: None });
        if let (Ok(mut changes), Ok(mut found)) = (changes, store.range_local(&RangeRequest::new(range.clone()))) {
            if let Some(record) = found.kvs.pop() {
                return record;
            }
            while let Some(Ok(batch)) = changes.next().await {
                if let Some(event) = batch.events.first() {
                    return event.kv.clone();
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

fn data_key_name() -> String {
    format!("{WRAPPED_KEYS}guest-store")
}

fn corrupt(key: &str, message: String) -> StoreError {
    StoreError::Corrupt { file: format!("the record {key}"), message }
}
