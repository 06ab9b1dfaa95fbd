//! A [`Store`] that encrypts Secrets before they reach Raft, and decrypts them when they are read.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use component_base::SharedEntropy;
use encryption::{DecryptError, KeyId};
use futures::StreamExt;
use storage::{
    Alarm, KeyRange, KeyValue, Lease, Op, OpResponse, RangeRequest, RangeResponse, SharedStore, Store, StoreError, Txn,
    TxnResponse, WatchBatch, WatchRequest, WatchStream,
};
use tokio_util::sync::CancellationToken;

use crate::{
    key_file::KeyFile,
    state::{Records, STATE},
};

/// The prefix of the data encryption keys of other stores. They are encrypted like Secrets, so a rotation wraps them again.
pub const WRAPPED_KEYS: &str = "/coracle/wrapped-keys/";
pub(crate) const SECRETS: &str = "/registry/core/secrets/";
/// The prefixes of the keys whose values are encrypted.
pub(crate) const ENCRYPTED: [&str; 2] = [SECRETS, WRAPPED_KEYS];

/// Comparisons of values see ciphertext. The API server compares only revisions.
pub(crate) struct EncryptedStore {
    pub inner: SharedStore,
    pub keys: Arc<KeyFile>,
    pub entropy: SharedEntropy,
}

impl EncryptedStore {
    /// Runs a transaction that writes a Secret. It commits only if its key is still the active one, so that a lagging
    /// server cannot write with a key that has been replaced.
    async fn write_secrets(&self, txn: &Txn) -> Result<TxnResponse, StoreError> {
        let mut records = Records::decode(&self.inner.range_local(&RangeRequest::new(KeyRange::key(STATE)))?)?;
        loop {
            let mut encrypted = txn.clone();
            if let Some(id) = records.state.active {
                let keyring = self.keys.keyring();
                let key = keyring.get(id).map_err(unavailable)?;
                let encrypt = |name: &[u8], value: &[u8]| Bytes::from(key.encrypt(name, value, &*self.entropy));
                replace_secrets(&mut encrypted, &encrypt);
            }

            let mut response = self.inner.txn(records.if_unchanged(vec![Op::Txn(encrypted)])).await?;
            match response.responses.pop() {
                Some(OpResponse::Txn(inner)) => return Ok(inner),
                _ => records = Records::read(&*self.inner).await?,
            }
        }
    }

    fn decrypt_range(&self, mut response: RangeResponse) -> Result<RangeResponse, StoreError> {
        response.kvs.iter_mut().try_for_each(|kv| decrypt(&self.keys, kv))?;
        Ok(response)
    }

    /// Decrypts the values in the response of a transaction that has already run, and so must not fail.
    fn decrypt_responses(&self, response: &mut TxnResponse) {
        for response in &mut response.responses {
            let kvs = match response {
                OpResponse::Put { prev_kv } => prev_kv.as_mut_slice(),
                OpResponse::DeleteRange { prev_kvs } => prev_kvs.as_mut_slice(),
                OpResponse::Range(range) => range.kvs.as_mut_slice(),
                OpResponse::Txn(inner) => {
                    self.decrypt_responses(inner);
                    continue;
                }
            };
            if let Err(error) = kvs.iter_mut().try_for_each(|kv| decrypt(&self.keys, kv)) {
                tracing::warn!(%error, "failed to decrypt the result of a transaction");
            }
        }
    }
}

fn is_secret(key: &[u8]) -> bool {
    ENCRYPTED.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

fn writes_secret(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put { key, .. } | Op::Update { key, .. } => is_secret(key),
        Op::Txn(inner) => writes_secret(inner),
        Op::DeleteRange { .. } | Op::Range(_) => false,
    })
}

/// Replaces each Secret that `txn` writes with the result of `replace` for its key and value.
fn replace_secrets(txn: &mut Txn, replace: &dyn Fn(&[u8], &[u8]) -> Bytes) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Put { key, value, .. } | Op::Update { key, value: Some(value), .. } if is_secret(key) => {
                *value = replace(key, value);
            }
            Op::Txn(inner) => replace_secrets(inner, replace),
            _ => {}
        }
    }
}

/// A missing key is temporary, because it is being copied from a peer.
fn unavailable(error: DecryptError) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

/// Decrypts `kv` if it is an encrypted Secret. A corrupt one stays encrypted, so that the API server skips it like any
/// undecodable object and still serves the others.
fn decrypt(keys: &KeyFile, kv: &mut KeyValue) -> Result<(), StoreError> {
    if !is_secret(&kv.key) || KeyId::of(&kv.value).is_none() {
        return Ok(());
    }

    match keys.keyring().decrypt(&kv.key, &kv.value) {
        Ok(plaintext) => kv.value = plaintext.into(),
        Err(error @ DecryptError::UnknownKey(_)) => return Err(unavailable(error)),
        Err(error @ DecryptError::Corrupt) => {
            tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "failed to decrypt Secret");
        }
    }
    Ok(())
}

fn decrypt_batch(keys: &KeyFile, batch: WatchBatch) -> Result<WatchBatch, StoreError> {
    if !batch.events.iter().any(|event| is_secret(&event.kv.key)) {
        return Ok(batch);
    }

    let mut events = batch.events.to_vec();
    for event in &mut events {
        event.prev_kv.iter_mut().chain([&mut event.kv]).try_for_each(|kv| decrypt(keys, kv))?;
    }
    Ok(WatchBatch { revision: batch.revision, events: events.into() })
}

#[async_trait]
impl Store for EncryptedStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        let mut response =
            if writes_secret(&txn) { self.write_secrets(&txn).await? } else { self.inner.txn(txn).await? };
        self.decrypt_responses(&mut response);
        Ok(response)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.decrypt_range(self.inner.range(request).await?)
    }

    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.decrypt_range(self.inner.range_local(request)?)
    }

    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        let keys = self.keys.clone();
        Ok(self.inner.watch(request)?.map(move |batch| decrypt_batch(&keys, batch?)).boxed())
    }

    fn check_serving(&self) -> Result<(), StoreError> {
        self.inner.check_serving()
    }

    fn serving(&self) -> CancellationToken {
        self.inner.serving()
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.inner.compact(revision).await
    }

    fn revision(&self) -> u64 {
        self.inner.revision()
    }

    async fn current_revision(&self) -> Result<u64, StoreError> {
        self.inner.current_revision().await
    }

    fn compacted_revision(&self) -> u64 {
        self.inner.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.inner.lease_grant(ttl).await
    }

    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        self.inner.lease_grant_with_id(id, ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.inner.lease_keep_alive(id).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.inner.lease_remaining(id).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.inner.lease_revoke(id).await
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.inner.set_alarm(alarm, raised).await
    }
}
