//! The default backend: the key-value service in the cluster's store, reached through the node's agent.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use guest_data_client::keyvalue::{Client, Error, Watch};
use keyvalue_proto::{Action, BATCH_OPERATIONS_MAX, List, Operation, Output, Reason, Swap};

use super::backend::{BATCH_BYTES_MAX, Backend, BackendError, KEY_BYTES_MAX, KeyPage};
use crate::{ContainerContext, GuestData};

/// The stores of one namespace.
pub(crate) struct ClusterBackend {
    pub(crate) client: Arc<Client>,
    /// Records the reads, if it is set.
    watch: Option<Arc<Watch>>,
}

impl ClusterBackend {
    /// Creates the backend for the Pod's namespace. No later call takes a namespace, so a guest cannot name another.
    pub(crate) fn new(context: &ContainerContext<'_>) -> Self {
        let GuestData { agent, key_value_clients, .. } = &**context.guest_data;
        let create = || guest_data_relay::key_value_client(agent.clone(), context.namespace);
        let client = key_value_clients.get_or_else(context.namespace.to_owned(), create);
        // The namespace may have been re-created since a lease was granted.
        client.release_leases();
        Self { client, watch: None }
    }

    /// Returns a backend whose reads are added to the returned watch.
    pub(super) fn watched(self) -> (Self, Arc<Watch>) {
        let watch = Watch::new(self.client.clone());
        (Self { watch: Some(watch.clone()), ..self }, watch)
    }

    /// Whether `container`, given as `POD/CONTAINER`, is running on a Ready node. `false` if the server is too old to know.
    pub(super) async fn is_running(&self, container: &str) -> Result<bool, BackendError> {
        match self.send(Operation::new("", container, Action::IsRunning(()))).await {
            Err(Error::Rejected(_)) => Ok(false),
            result => boolean(&result?),
        }
    }

    async fn execute(&self, store: &str, key: &str, action: Action) -> Result<Output, BackendError> {
        Ok(self.send(Operation::new(store, key, action)).await?)
    }

    async fn send(&self, operation: Operation) -> Result<Output, Error> {
        match &self.watch {
            // Boxed, so that the calls of guests hold no memory for it.
            Some(watch) => Box::pin(watch.execute(operation)).await,
            None => self.client.execute(operation).await,
        }
    }

    /// Runs operations a batch at a time, and yields their outputs in order.
    fn execute_all(&self, operations: Vec<Operation>) -> impl Stream<Item = Result<Output, BackendError>> {
        stream::iter(operations).map(|operation| self.send(operation)).buffered(BATCH_OPERATIONS_MAX).err_into()
    }

    async fn write_all(&self, operations: Vec<Operation>) -> Result<(), BackendError> {
        self.execute_all(operations).map_ok(drop).try_collect().await
    }
}

#[async_trait]
impl Backend for ClusterBackend {
    async fn get(&self, store: &str, key: &str) -> Result<Option<Vec<u8>>, BackendError> {
        value(self.execute(store, key, Action::Get(())).await?)
    }

    async fn set(&self, store: &str, key: &str, value: Vec<u8>) -> Result<(), BackendError> {
        self.execute(store, key, Action::Set(value.into())).await.map(drop)
    }

    async fn delete(&self, store: &str, key: &str) -> Result<(), BackendError> {
        self.execute(store, key, Action::Delete(())).await.map(drop)
    }

    async fn exists(&self, store: &str, key: &str) -> Result<bool, BackendError> {
        boolean(&self.execute(store, key, Action::Exists(())).await?)
    }

    async fn list_keys(&self, store: &str, cursor: Option<&str>) -> Result<KeyPage, BackendError> {
        if cursor.is_some_and(|cursor| cursor.len() > KEY_BYTES_MAX) {
            return Err(BackendError::InvalidCursor);
        }

        let list = Action::List(List { after: cursor.map(str::to_owned) });
        let Output::Keys(page) = self.execute(store, "", list).await? else { return Err(unexpected_output()) };
        Ok(KeyPage { cursor: page.keys.last().filter(|_| page.more).cloned(), keys: page.keys })
    }

    async fn increment(&self, store: &str, key: &str, delta: i64) -> Result<i64, BackendError> {
        match self.execute(store, key, Action::Increment(delta)).await? {
            Output::Number(sum) => Ok(sum),
            _ => Err(unexpected_output()),
        }
    }

    async fn compare_and_swap(
        &self,
        store: &str,
        key: &str,
        expected: Option<&[u8]>,
        value: Vec<u8>,
    ) -> Result<bool, BackendError> {
        let swap = Swap { expected: expected.map(Bytes::copy_from_slice), value: value.into(), revision: None };
        boolean(&self.execute(store, key, Action::Swap(swap)).await?)
    }

    async fn revision(&self, store: &str, key: &str) -> Result<Option<i64>, BackendError> {
        match self.execute(store, key, Action::Revision(())).await? {
            Output::Number(revision) => Ok(Some(revision)),
            Output::Empty(()) => Ok(None),
            _ => Err(unexpected_output()),
        }
    }

    async fn swap_revision(
        &self,
        store: &str,
        key: &str,
        expected: &[u8],
        revision: i64,
        value: Vec<u8>,
    ) -> Result<bool, BackendError> {
        let swap =
            Swap { expected: Some(Bytes::copy_from_slice(expected)), value: value.into(), revision: Some(revision) };
        boolean(&self.execute(store, key, Action::Swap(swap)).await?)
    }

    fn deletes_expired(&self) -> bool {
        true
    }

    async fn get_many(&self, store: &str, keys: &[String]) -> Result<Vec<Option<Vec<u8>>>, BackendError> {
        let mut outputs =
            self.execute_all(keys.iter().map(|key| Operation::new(store, key, Action::Get(()))).collect());
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        while let Some(output) = outputs.try_next().await? {
            let value = value(output)?;
            bytes += value.as_ref().map_or(0, Vec::len);
            if bytes > BATCH_BYTES_MAX {
                return Err(BackendError::BatchTooLarge);
            }
            values.push(value);
        }
        Ok(values)
    }

    async fn set_many(&self, store: &str, entries: Vec<(String, Vec<u8>)>) -> Result<(), BackendError> {
        // The sets are concurrent, so only the last value of a key may remain.
        let entries: BTreeMap<_, _> = entries.into_iter().collect();
        let sets = entries.into_iter().map(|(key, value)| Operation::new(store, &key, Action::Set(value.into())));
        self.write_all(sets.collect()).await
    }

    async fn delete_many(&self, store: &str, keys: &[String]) -> Result<(), BackendError> {
        self.write_all(keys.iter().map(|key| Operation::new(store, key, Action::Delete(()))).collect()).await
    }
}

fn value(output: Output) -> Result<Option<Vec<u8>>, BackendError> {
    match output {
        Output::Value(value) => Ok(Some(value.to_vec())),
        Output::Empty(()) => Ok(None),
        _ => Err(unexpected_output()),
    }
}

fn boolean(output: &Output) -> Result<bool, BackendError> {
    if let Output::Boolean(value) = output { Ok(*value) } else { Err(unexpected_output()) }
}

fn unexpected_output() -> BackendError {
    BackendError::Other("the server returned a result of the wrong type".to_owned())
}

impl From<Error> for BackendError {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(failure) if failure.reason() == Reason::NotACounter => Self::NotACounter,
            Error::Failed(failure) if failure.reason() == Reason::Overflow => Self::Overflow,
            Error::Failed(failure)
                if matches!(failure.reason(), Reason::KeyQuota | Reason::ByteQuota | Reason::TotalQuota) =>
            {
                Self::Quota(Error::Failed(failure).to_string())
            }
            Error::Unavailable(_) | Error::UnknownOutcome(_) => Self::Unavailable(error.to_string()),
            other => Self::Other(other.to_string()),
        }
    }
}
