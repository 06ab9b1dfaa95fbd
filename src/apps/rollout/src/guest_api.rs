//! Sends the requests of `coracle kv`, `sql` and `dead-letters` to the API server's endpoints for guest data.

use std::{pin::pin, sync::Arc};

use api_client::RequestError;
use bytes::Bytes;
use component_base::errors::error_chain;
use futures::{AsyncReadExt, FutureExt};
use guest_data_client::{Dispatch, keyvalue};
use http::Request;
use keyvalue_proto::{MESSAGE_BYTES_MAX, PATH, Reply};

/// The reason that a request has no response from its service.
pub enum PostError {
    /// The API server rejected the credentials or the path. A retry would fail too.
    Rejected(String),
    /// The failure may be transient, and the request may have had an effect.
    Unavailable(String),
}

impl From<kube::Error> for PostError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if matches!(status.code, 401..=404) => Self::Rejected(status.message),
            error => Self::Unavailable(error_chain(&RequestError::from(error))),
        }
    }
}

/// Returns the client that Wasm guests use, with the API server as its transport.
pub fn key_value_client(api: kube::Client, namespace: &str) -> keyvalue::Client {
    let transport = move |request| {
        let reply = post(api.clone(), PATH, request, MESSAGE_BYTES_MAX).map(|response| match response {
            Ok(response) => Reply::from_response(response),
            Err(PostError::Rejected(message)) => Reply::Forbidden(message),
            Err(PostError::Unavailable(message)) => Reply::Unavailable(message),
        });
        reply.map(|reply| (reply, Dispatch::Sent)).boxed()
    };
    keyvalue::Client::new(Arc::new(transport), namespace)
}

/// Sends an encoded request once, and returns up to `limit` bytes of the response.
pub async fn post(api: kube::Client, path: &'static str, request: Bytes, limit: usize) -> Result<Bytes, PostError> {
    let request = Request::post(path).body(request.into()).map_err(kube::Error::HttpError)?;
    let body = pin!(api.request_stream(request).await?);

    let mut response = Vec::new();
    body.take(limit as u64).read_to_end(&mut response).await.map_err(kube::Error::ReadEvents)?;
    Ok(response.into())
}
