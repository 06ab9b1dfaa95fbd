//! One store, reached through the API server with the same client as Wasm guests use.

use std::future::ready;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use guest_data_client::keyvalue::Client;
use keyvalue_proto::{Action, List, Operation, Output};
use rollout::guest_api::key_value_client;

use super::KvError;

/// A key-value store of a namespace.
pub struct Store {
    client: Client,
    /// The name in the namespace.
    pub name: String,
}

impl Store {
    pub(crate) fn new(api: kube::Client, namespace: &str, name: String) -> Self {
        Self { client: key_value_client(api, namespace), name }
    }

    /// Returns the name under which guests open the store, and files list it. That of `APP/LABEL` is `LABEL`.
    pub fn label(&self) -> &str {
        self.name.split_once('/').map_or(&self.name, |(_, label)| label)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, KvError> {
        match self.execute(key, Action::Get(())).await? {
            Output::Value(value) => Ok(Some(value)),
            Output::Empty(()) => Ok(None),
            _ => Err(KvError::UnexpectedOutput),
        }
    }

    /// Sets or deletes a key.
    pub async fn write(&self, key: &str, action: Action) -> Result<(), KvError> {
        self.execute(key, action).await?;
        Ok(())
    }

    /// Returns the keys in byte order.
    pub fn keys(&self) -> impl Stream<Item = Result<String, KvError>> {
        let pages = stream::try_unfold(Some(List { after: None }), move |list| async move {
            let Some(list) = list else { return Ok(None) };
            let Output::Keys(page) = self.execute("", Action::List(list)).await? else {
                return Err(KvError::UnexpectedOutput);
            };
            let next = page.more.then(|| List { after: page.keys.last().cloned() });
            Ok(Some((stream::iter(page.keys).map(Ok), next)))
        });
        pages.try_flatten()
    }

    /// Counts the keys, up to `limit`.
    pub(crate) async fn count(&self, limit: usize) -> Result<usize, KvError> {
        self.keys().take(limit).try_fold(0, |count, _| ready(Ok(count + 1))).await
    }

    async fn execute(&self, key: &str, action: Action) -> Result<Output, KvError> {
        Ok(self.client.execute(Operation::new(&self.name, key, action)).await?)
    }
}
