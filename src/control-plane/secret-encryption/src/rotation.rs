//! Performs this server's part of each [`Phase`], and the leader's part while it is the leader.

use std::{sync::Arc, time::Duration};

use component_base::Backoff;
use encryption::{Key, KeyId};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
};
use storage::{Compare, CompareOp, KeyRange, KeyValue, Op, RangeRequest, Store, StoreError, Txn, WatchRequest};
use tokio::time::sleep;

use crate::{
    Encryption, EncryptionError,
    state::{PREFIX, Phase, Records, State},
    store::ENCRYPTED,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// The backoff while start-up waits for a key.
const STARTUP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The delay before an unavailable store is read again.
const STORE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of Secrets that are read and rewritten at once. Each can exceed 1 MiB.
const PAGE_SIZE: usize = 16;
/// The revision of a store that has never been written.
const EMPTY_REVISION: u64 = 1;

impl Encryption {
    /// Waits until this server has the keys of all stored Secrets. In a new cluster it creates the first key.
    ///
    /// # Errors
    /// Fails if a key is missing and there is no peer to wait for, or the key file cannot be written.
    pub fn load_keys(&self) -> BoxFuture<'_, Result<(), EncryptionError>> {
        self.wait_for_keys().boxed()
    }

    async fn wait_for_keys(&self) -> Result<(), EncryptionError> {
        let mut backoff = STARTUP_BACKOFF;
        let mut has_logged = false;
        loop {
            match self.try_load_keys().await {
                Err(EncryptionError::Store(error @ (StoreError::Unavailable(_) | StoreError::UnknownOutcome(_)))) => {
                    if !std::mem::replace(&mut has_logged, true) {
                        tracing::warn!(%error, "waiting for the store to become available");
                    }
                    sleep(STORE_RETRY_DELAY).await;
                }
                Err(error @ EncryptionError::MissingKey { .. }) if self.store.members().len() > 1 => {
                    tracing::warn!(%error, "waiting for an encryption key");
                    backoff.wait().await;
                }
                result => return result,
            }
        }
    }

    async fn try_load_keys(&self) -> Result<(), EncryptionError> {
        let records = Records::read(&self.store).await?;
        if records.revision == EMPTY_REVISION && self.store.members().len() == 1 {
            let state = State { phase: Phase::Complete, active: Some(self.generate_key().await?), ..State::default() };
            self.store.txn(records.transition(state)).await?;
        }

        for id in records.state.keys_in_use() {
            self.ensure_key(id).await?;
        }
        Ok(())
    }

    /// Follows the state until the store closes.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        self.follow().boxed()
    }

    async fn follow(self: Arc<Self>) {
        let mut members = self.store.membership();
        let mut leadership = self.store.leadership();
        let mut retries = 0;
        loop {
            members.mark_unchanged();
            leadership.mark_unchanged();
            let revision = self.store.revision();

            let result = self.reconcile().await;
            match &result {
                Ok(()) => retries = 0,
                // The store logs the loss of its quorum itself.
                Err(_) if self.store.check_serving().is_err() => {}
                Err(error) => tracing::warn!(%error, "failed to update the encryption of Secrets; retrying"),
            }

            tokio::select! {
                () = self.wait_for_change(revision) => {}
                changed = members.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
                () = sleep(BACKOFF.delay_after(retries + 1)), if result.is_err() => retries += 1,
            }
        }
    }

    /// Returns once a record may have changed after `revision`.
    pub async fn wait_for_change(&self, revision: u64) {
        let request = WatchRequest { range: KeyRange::prefix(PREFIX), start_revision: Some(revision + 1) };
        if let Ok(mut batches) = self.store.watch(request) {
            while let Some(batch) = batches.next().await {
                if !batch.is_ok_and(|batch| batch.events.is_empty()) {
                    return;
                }
            }
        }
        // The replica is out of service.
        sleep(STORE_RETRY_DELAY).await;
    }

    /// Performs at most one step. Its write triggers the next call.
    pub(crate) async fn reconcile(&self) -> Result<(), EncryptionError> {
        let records = Records::read(&self.store).await?;
        let state = records.state;
        let is_leader = self.store.leadership().borrow().is_some();
        for id in state.keys_in_use() {
            self.ensure_key(id).await?;
        }

        if let Some(next) = state.next {
            match self.ensure_key(next).await {
                // The previous leader failed before any peer had the key. It is unused, so it can be replaced.
                Err(EncryptionError::MissingKey { .. }) if is_leader => return self.propose_key(&records).await,
                result => result?,
            }
        }

        let waiting_for = records.waiting_for(self.store.members());
        match state.phase {
            Phase::Complete => Ok(()),
            Phase::Generating if is_leader => self.propose_key(&records).await,
            Phase::Generating => Ok(()),
            // Every member acknowledges the phase, including the leader.
            _ if !records.done.contains(&self.store.id()) => self.complete_locally(&records).await,
            // The next phase relies on the work of every member, such as having the new key on disk.
            _ if is_leader && waiting_for.is_empty() => self.complete_phase(&records).await,
            _ => Ok(()),
        }
    }

    async fn generate_key(&self) -> Result<KeyId, EncryptionError> {
        let key = Key::generate(&*self.entropy);
        let id = key.id();
        self.keys.add(key).await?;
        Ok(id)
    }

    async fn propose_key(&self, records: &Records) -> Result<(), EncryptionError> {
        let state = records.state.distributing(self.generate_key().await?);
        self.store.txn(records.transition(state)).await?;
        Ok(())
    }

    /// Performs this member's part of the phase, and acknowledges it.
    async fn complete_locally(&self, records: &Records) -> Result<(), EncryptionError> {
        if let State { phase: Phase::Erasing, active: Some(active), .. } = records.state {
            self.store.erase_compacted().await?;
            self.keys.retain(active).await?;
        }
        self.store.txn(records.acknowledge(self.store.id())).await?;
        Ok(())
    }

    /// Performs the leader's part of the phase, and starts the next one.
    async fn complete_phase(&self, records: &Records) -> Result<(), EncryptionError> {
        if records.state.phase == Phase::Reencrypting {
            for prefix in ENCRYPTED {
                self.reencrypt_all(prefix, records).await?;
            }
            match self.store.compact(self.store.current_revision().await?).await {
                Ok(()) | Err(StoreError::Compacted { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let state = records.state.successor();
        if self.store.txn(records.transition(state)).await?.succeeded {
            tracing::info!(phase = ?state.phase, "the rotation of the encryption key entered a new phase");
        }
        Ok(())
    }

    /// Rewrites every value under `prefix` that is not encrypted with the active key. One that fails does not hold back the others.
    async fn reencrypt_all(&self, prefix: &'static str, records: &Records) -> Result<(), EncryptionError> {
        let mut range = KeyRange::prefix(prefix);
        let mut result = Ok(());
        loop {
            let page = self.store.range(RangeRequest { limit: PAGE_SIZE, ..RangeRequest::new(range.clone()) }).await?;
            let outdated = page.kvs.iter().filter(|kv| KeyId::of(&kv.value) != records.state.active);
            let rewrites: Vec<_> = outdated.map(|kv| self.reencrypt(kv)).collect();
            result = join_all(rewrites).await.into_iter().fold(result, Result::and);

            match page.kvs.last().filter(|_| page.more) {
                Some(last) => range.start = [&last.key[..], b"\0"].concat().into(),
                None => return result,
            }
        }
    }

    async fn reencrypt(&self, kv: &KeyValue) -> Result<(), EncryptionError> {
        let failed = |reason| EncryptionError::Reencrypt { key: String::from_utf8_lossy(&kv.key).into_owned(), reason };
        let value = match KeyId::of(&kv.value) {
            Some(_) => {
                self.keys.keyring().decrypt(&kv.key, &kv.value).map_err(|error| failed(error.to_string()))?.into()
            }
            None => kv.value.clone(),
        };

        // If the Secret has changed meanwhile, that write used the active key.
        let unchanged = Compare::ModRevision { key: kv.key.clone(), op: CompareOp::Equal, value: kv.mod_revision };
        let put = Op::Put { key: kv.key.clone(), value, lease: kv.lease };
        let txn = Txn { compare: vec![unchanged], success: vec![put], failure: Vec::new() };
        self.wrap(Arc::new(self.store.clone())).txn(txn).await.map(drop).map_err(|error| failed(error.to_string()))
    }
}
