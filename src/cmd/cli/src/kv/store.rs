//! One store, reached through the API server with the same client as Wasm guests use.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use component_base::errors::error_chain;
use futures::{AsyncReadExt, FutureExt, Stream, StreamExt, TryStreamExt, stream};
use http::Request;
use keyvalue_proto::{Action, List, MESSAGE_BYTES_MAX, Operation, Output, PATH, Reply};
use runtime_ipc::keyvalue::Client;

use super::KvError;

pub struct Store {
    client: Client,
    pub name: String,
}

impl Store {
    pub fn new(api: kube::Client, namespace: &str, name: String) -> Self {
        let transport = move |request| post(api.clone(), request).map(|response| (reply(response), true)).boxed();
        Self { client: Client::with_transport(Arc::new(transport), namespace), name }
    }

    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, KvError> {
        match self.execute(key, Action::Get(())).await? {
            Output::Value(value) => Ok(Some(value)),
            Output::Empty(()) => Ok(None),
            _ => Err(KvError::UnexpectedOutput),
        }
    }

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

    async fn execute(&self, key: &str, action: Action) -> Result<Output, KvError> {
        Ok(self.client.execute(Operation::new(&self.name, key, action)).await?)
    }
}

async fn post(api: kube::Client, request: Bytes) -> kube::Result<Vec<u8>> {
    let request = Request::post(PATH).body(request.into()).map_err(kube::Error::HttpError)?;
    let body = pin!(api.request_stream(request).await?);

    let mut response = Vec::new();
    body.take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut response).await.map_err(kube::Error::ReadEvents)?;
    Ok(response)
}

fn reply(response: kube::Result<Vec<u8>>) -> Reply {
    match response {
        Ok(response) => Reply::from_response(response.into()),
        Err(kube::Error::Api(status)) if matches!(status.code, 401..=404) => Reply::Forbidden(status.message),
        Err(error) => Reply::Unavailable(error_chain(&crate::CliError::from(error))),
    }
}
