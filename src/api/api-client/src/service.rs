//! Lends a client's connection and credentials to the clients of a server's other APIs, such as its registry.

use bytes::Bytes;
use http::{Request, Response};
use kube::{Client, Error, client::Body};
use tower::util::BoxCloneSyncService;

/// Returns `client` as a tower service. An error status is a response, and not an error.
pub fn service(client: &Client) -> BoxCloneSyncService<Request<Bytes>, Response<Body>, Error> {
    let client = client.clone();
    BoxCloneSyncService::new(tower::service_fn(move |request: Request<Bytes>| {
        let client = client.clone();
        async move { client.send(request.map(Body::from)).await }
    }))
}
