//! kube-runtime's watcher, made to share decoded objects and to continue past those that cannot be decoded.

use std::{future::ready, sync::Arc};

use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use kube::{
    Api, Client,
    api::ApiResource,
    runtime::watcher::{Config, Event, Result},
};

use crate::{Object, RawObject, metered};

/// Lists and watches like [`kube::runtime::watcher()`], but logs and skips objects that cannot be decoded.
///
/// Objects come from [`decode_shared`](crate::decode_shared), so they have no `managedFields`.
pub fn watcher<K: Object>(api: Api<K>, config: Config) -> BoxStream<'static, Result<Event<Arc<K>>>> {
    decoded::<K, Arc<K>>(typed_watcher(api, config), RawObject::decode_shared)
}

/// Like [`watcher`], but yields a private copy of each object, with its `managedFields`.
pub fn full_watcher<K: Object>(api: Api<K>, config: Config) -> BoxStream<'static, Result<Event<K>>> {
    decoded::<K, K>(typed_watcher(api, config), RawObject::decode)
}

/// Like [`full_watcher`], for all objects of a resource that is known only at run time and decodes as `K`.
pub fn dynamic_watcher<K: Object>(client: Client, resource: &ApiResource) -> BoxStream<'static, Result<Event<K>>> {
    decoded::<K, K>(raw_watcher(client, resource, None, Config::default()), RawObject::decode)
}

fn typed_watcher<K: Object>(api: Api<K>, config: Config) -> BoxStream<'static, Result<Event<RawObject>>> {
    let namespace = api.namespace().map(str::to_owned);
    raw_watcher(api.into_client(), &ApiResource::erase::<K>(&()), namespace.as_deref(), config)
}

fn decoded<K: Object, T: From<K> + Send + 'static>(
    events: BoxStream<'static, Result<Event<RawObject>>>,
    decode: fn(&RawObject) -> Option<T>,
) -> BoxStream<'static, Result<Event<T>>> {
    let events = events.try_filter_map(move |event| {
        ready(Ok(match event {
            Event::Init => Some(Event::Init),
            Event::InitApply(raw) => decode(&raw).map(Event::InitApply),
            Event::InitDone => Some(Event::InitDone),
            Event::Apply(raw) => decode(&raw).map(Event::Apply),
            Event::Delete(raw) => decode(&raw).or_else(|| raw.tombstone::<K>().map(T::from)).map(Event::Delete),
        }))
    });
    events.boxed()
}

/// Not generic, so that kube's watcher is compiled once instead of once per kind.
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
fn raw_watcher(
    client: Client,
    resource: &ApiResource,
    namespace: Option<&str>,
    config: Config,
) -> BoxStream<'static, Result<Event<RawObject>>> {
    let api = match namespace {
        Some(namespace) => Api::namespaced_with(client, namespace, resource),
        None => Api::all_with(client, resource),
    };
    kube::runtime::watcher(api, metered::watch_config(config)).boxed()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use k8s_openapi::api::core::v1::Service;
    use kube::{ResourceExt, client::Body};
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
