//! An API server with NetworkPolicies and no other objects, whose watch events and responses a test can hold back.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use kube::{Client, client::Body};
use serde_json::{Value, json};
use tokio::sync::watch;

#[derive(Default)]
struct State {
    /// The resource version of a policy is its position, counted from 1.
    policies: Vec<Value>,
    /// The number of policies that watches may deliver.
    delivered: usize,
    /// The resources whose requests hang.
    blocked: BTreeSet<&'static str>,
    requests: Vec<String>,
}

#[derive(Clone, Default)]
pub struct FakeApi(Arc<watch::Sender<State>>);

impl FakeApi {
    pub fn client(&self) -> Client {
        let api = self.clone();
        Client::new(tower::service_fn(move |request| api.clone().handle(request)), "default")
    }

    /// Stores a policy in the namespace `shop`. Lists show it at once, and watches after [`Self::deliver_events`].
    pub fn create_policy(&self, spec: &Value) {
        self.0.send_modify(|state| {
            let version = (state.policies.len() + 1).to_string();
            let metadata =
                json!({"namespace": "shop", "name": format!("policy-{version}"), "resourceVersion": version});
            state.policies.push(json!({"metadata": metadata, "spec": spec}));
        });
    }

    pub fn deliver_events(&self) {
        self.0.send_modify(|state| state.delivered = state.policies.len());
    }

    pub fn block(&self, resources: &[&'static str]) {
        self.0.send_modify(|state| state.blocked = resources.iter().copied().collect());
    }

    /// The paths of all requests so far.
    pub fn requests(&self) -> Vec<String> {
        self.0.borrow().requests.clone()
    }

    async fn handle(self, request: Request<Body>) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>, Infallible> {
        let path = request.uri().path().to_owned();
        let resource = path.rsplit('/').next().expect("a path segment").to_owned();
        self.0.send_modify(|state| state.requests.push(path));
        let mut states = self.0.subscribe();
        drop(states.wait_for(|state| !state.blocked.contains(resource.as_str())).await);

        let is_policies = resource == "networkpolicies";
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let Some(since) = parameters.find_map(|parameter| parameter.strip_prefix("resourceVersion=")) else {
            let policies = self.0.borrow().policies.clone();
            let metadata = json!({"resourceVersion": policies.len().to_string()});
            let list = json!({"metadata": metadata, "items": if is_policies { policies } else { Vec::new() }});
            return Ok(Response::new(Full::from(list.to_string()).boxed_unsync()));
        };

        let events = stream::iter(since.parse::<usize>().expect("a version")..).then(move |index| {
            let mut states = states.clone();
            async move {
                let state = states.wait_for(|state| is_policies && state.delivered > index).await.expect("the server");
                Ok(Frame::data(format!("{{\"type\":\"ADDED\",\"object\":{}}}\n", state.policies[index]).into()))
            }
        });
        Ok(Response::new(StreamBody::new(events).boxed_unsync()))
    }
}
