//! kube-runtime's watcher, made to continue past objects that cannot be decoded.

use std::{fmt::Debug, future::ready};

use futures::{Stream, TryStreamExt};
use kube::{
    Api, Resource,
    runtime::watcher::{Config, Event, Result},
};
use serde::de::DeserializeOwned;

use crate::Item;

/// Lists and watches like [`kube::runtime::watcher()`], but logs and skips objects that cannot be decoded.
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn watcher<K>(api: Api<K>, config: Config) -> impl Stream<Item = Result<Event<K>>> + Send
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let items = match api.namespace().map(str::to_owned) {
        Some(namespace) => Api::<Item<K>>::namespaced_with(api.into_client(), &namespace, &()),
        None => Api::all(api.into_client()),
    };

    kube::runtime::watcher(items, config).try_filter_map(|event| {
        ready(Ok(match event {
            Event::Init => Some(Event::Init),
            Event::InitApply(item) => item.into_object().map(Event::InitApply),
            Event::InitDone => Some(Event::InitDone),
            Event::Apply(item) => item.into_object().map(Event::Apply),
            Event::Delete(item) => item.into_deleted().map(Event::Delete),
        }))
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::StreamExt;
    use k8s_openapi::api::core::v1::Service;
    use kube::{Client, ResourceExt, client::Body};
    use serde_json::{Value, json};

    use super::*;

    fn service(name: &str, version: u32, ports: Value) -> Value {
        let metadata = json!({"name": name, "namespace": "shop", "resourceVersion": version.to_string()});
        json!({"metadata": metadata, "spec": {"ports": ports}})
    }

    fn event(kind: &str, object: &Value) -> String {
        format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
    }

    #[tokio::test]
    async fn watch_continues_past_objects_that_cannot_be_decoded() {
        let server = tower::service_fn(|request: http::Request<Body>| async move {
            assert_eq!(request.uri().path(), "/api/v1/namespaces/shop/services");
            let query = request.uri().query().unwrap_or_default();
            let invalid = |version| service("invalid", version, json!("not a list"));

            let body = if !query.contains("watch=true") {
                let items = [invalid(1), service("listed", 2, json!([]))];
                json!({"metadata": {"resourceVersion": "2"}, "items": items}).to_string()
            } else if query.contains("resourceVersion=2") {
                event("ADDED", &service("added", 3, json!([]))) + &event("MODIFIED", &invalid(4))
            } else {
                assert!(query.contains("resourceVersion=4"), "resumes after the skipped event: {query}");
                event("DELETED", &invalid(5))
            };
            Ok::<_, Infallible>(http::Response::new(Body::from(body.into_bytes())))
        });
        let api = Api::<Service>::namespaced(Client::new(server, "default"), "shop");

        let events = watcher(api, Config::default()).take(5).map(|event| match event.expect("no watch error") {
            Event::Init => "init".to_owned(),
            Event::InitApply(service) => format!("list {}", service.name_any()),
            Event::InitDone => "synced".to_owned(),
            Event::Apply(service) => format!("apply {}", service.name_any()),
            Event::Delete(service) => format!("delete {}", service.name_any()),
        });

        assert_eq!(
            events.collect::<Vec<_>>().await,
            ["init", "list listed", "synced", "apply added", "delete invalid"]
        );
    }
}
