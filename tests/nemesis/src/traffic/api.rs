//! Kubernetes API requests, and the classification of their responses for the history.

use std::{sync::Arc, time::Duration};

use futures::{AsyncBufReadExt, StreamExt, stream::BoxStream};
use http::{Method, Request};
use kube::Client;
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use crate::history::{Call, Consistency, Half, Key, Kind, Outcome, Resource, Revision, Value};

/// The client's request timeout. It is longer than the server's own, so the server's error normally arrives first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);
/// The name prefix of the workload's objects. Other objects belong to other writers.
pub const PREFIX: &str = "k-";

/// A client for one namespace on one server.
#[derive(Clone)]
pub struct Api {
    client: Client,
    namespace: Arc<str>,
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The server returned a Status with this code and message.
    Status(u16, String),
    /// There was no response, or it was malformed.
    Transport(String),
}

/// An object's name, value and revision.
pub type Item = (Arc<str>, Value, Revision);

/// A parsed line of a watch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// A change to one of the workload's objects.
    Change(Kind, Item),
    /// A change to any other object.
    Other(Revision),
    /// A bookmark, and whether it marks the end of the initial events.
    Bookmark(Revision, bool),
    /// The watch failed.
    Error(Failure),
}

impl Api {
    /// Scopes `client` to `namespace`.
    pub fn new(client: Client, namespace: Arc<str>) -> Self {
        Self { client, namespace }
    }

    fn path(&self, resource: Resource) -> String {
        match resource {
            Resource::ConfigMaps => format!("/api/v1/namespaces/{}/configmaps", self.namespace),
            Resource::Leases => format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace),
        }
    }

    async fn send(&self, method: Method, path: &str, content_type: &str, body: Vec<u8>) -> Result<Json, Failure> {
        let request = Request::builder().method(method).uri(path).header("content-type", content_type).body(body);
        let request = request.map_err(|error| Failure::Transport(error.to_string()))?;
        match timeout(REQUEST_TIMEOUT, self.client.request::<Json>(request)).await {
            Ok(response) => response.map_err(failure),
            Err(_) => Err(Failure::Transport("request timed out".to_owned())),
        }
    }

    /// Creates the namespace unless it exists.
    ///
    /// # Errors
    /// Fails if the request is rejected or times out.
    pub async fn create_namespace(&self) -> Result<(), Failure> {
        let body = json!({"metadata": {"name": &*self.namespace}}).to_string().into_bytes();
        match self.send(Method::POST, "/api/v1/namespaces", "application/json", body).await {
            Ok(_) | Err(Failure::Status(409, _)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Deletes the namespace without waiting for its contents to be removed.
    ///
    /// # Errors
    /// Fails if the request is rejected or times out.
    pub async fn delete_namespace(&self) -> Result<(), Failure> {
        let path = format!("/api/v1/namespaces/{}", self.namespace);
        self.send(Method::DELETE, &path, "application/json", Vec::new()).await.map(drop)
    }

    /// Sends a request on one object and classifies the response.
    pub async fn call(&self, key: &Key, call: &Call) -> Outcome {
        let collection = self.path(key.resource);
        let object = format!("{collection}/{}", key.name);
        let (json, merge) = ("application/json", "application/merge-patch+json");
        let response = match call {
            Call::Get => self.send(Method::GET, &object, json, Vec::new()).await,
            Call::Create(value) => self.send(Method::POST, &collection, json, body(key, *value, None)).await,
            Call::Update(value, at) => self.send(Method::PUT, &object, json, body(key, *value, *at)).await,
            Call::Patch(value) => self.send(Method::PATCH, &object, merge, body(key, *value, None)).await,
            Call::Delete(at) => {
                let options = at.map_or_else(Vec::new, |at| {
                    json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"resourceVersion": at.to_string()}})
                        .to_string()
                        .into_bytes()
                });
                self.send(Method::DELETE, &object, json, options).await
            }
        };
        outcome(call, response)
    }

    /// Lists a resource. Returns the list's revision and the workload's objects.
    ///
    /// # Errors
    /// Fails if the request is rejected or times out, or the list is malformed.
    pub async fn list(&self, resource: Resource, consistency: Consistency) -> Result<(Revision, Vec<Item>), Failure> {
        let query = match consistency {
            Consistency::Latest => String::new(),
            Consistency::Exactly(revision) => format!("?resourceVersion={revision}&resourceVersionMatch=Exact"),
            Consistency::NotOlder(revision) => format!("?resourceVersion={revision}&resourceVersionMatch=NotOlderThan"),
        };
        let list = self.send(Method::GET, &(self.path(resource) + &query), "application/json", Vec::new()).await?;
        let revision = revision(&list).ok_or_else(|| Failure::Transport("a list without a revision".to_owned()))?;
        let items = list["items"].as_array().ok_or_else(|| Failure::Transport("a list without items".to_owned()))?;
        let mut workload_items = Vec::new();
        for object in items.iter().filter(|object| is_workload_object(object)) {
            workload_items
                .push(item(resource, object).ok_or_else(|| Failure::Transport(format!("malformed object: {object}")))?);
        }
        Ok((revision, workload_items))
    }

    /// Watches a resource for `seconds`, from revision `from` or, if that is `None`, with initial events.
    ///
    /// # Errors
    /// Fails if the request is rejected or times out.
    pub async fn watch(
        &self,
        resource: Resource,
        half: Option<Half>,
        from: Option<Revision>,
        seconds: u64,
    ) -> Result<BoxStream<'static, WatchEvent>, Failure> {
        let mut path = self.path(resource) + "?watch=true&allowWatchBookmarks=true";
        path += &format!("&timeoutSeconds={seconds}");
        path += &match from {
            Some(from) => format!("&resourceVersion={from}"),
            None => "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned(),
        };
        if let Some(half) = half {
            path += &format!("&labelSelector=half%3D{}", half.label());
        }

        let request = Request::get(path).body(Vec::new()).map_err(|error| Failure::Transport(error.to_string()))?;
        let opened = timeout(REQUEST_TIMEOUT, self.client.request_stream(request)).await;
        let lines = opened.map_err(|_| Failure::Transport("request timed out".to_owned()))?.map_err(failure)?.lines();
        Ok(lines
            .map(move |line| line.map_or_else(|error| transport_error(&error), |line| parse_event(resource, &line)))
            .boxed())
    }
}

fn transport_error(error: &dyn std::fmt::Display) -> WatchEvent {
    WatchEvent::Error(Failure::Transport(error.to_string()))
}

/// The request body of a create, update or merge patch.
fn body(key: &Key, value: Value, at: Option<Revision>) -> Vec<u8> {
    let mut object = json!({"metadata": {"name": &*key.name, "labels": {"half": Half::of(value).label()}}});
    if let Some(at) = at {
        object["metadata"]["resourceVersion"] = at.to_string().into();
    }
    match key.resource {
        Resource::ConfigMaps => object["data"] = json!({"value": value.to_string()}),
        Resource::Leases => object["spec"] = json!({"holderIdentity": value.to_string(), "leaseDurationSeconds": 15}),
    }
    object.to_string().into_bytes()
}

fn revision(object: &Json) -> Option<Revision> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

fn is_workload_object(object: &Json) -> bool {
    object["metadata"]["name"].as_str().is_some_and(|name| name.starts_with(PREFIX))
}

fn item(resource: Resource, object: &Json) -> Option<Item> {
    let value = match resource {
        Resource::ConfigMaps => &object["data"]["value"],
        Resource::Leases => &object["spec"]["holderIdentity"],
    };
    Some((object["metadata"]["name"].as_str()?.into(), value.as_str()?.parse().ok()?, revision(object)?))
}

fn failure(error: kube::Error) -> Failure {
    match error {
        kube::Error::Api(status) => Failure::Status(status.code, status.message.clone()),
        other => Failure::Transport(format!("{other:?}").chars().take(160).collect()),
    }
}

fn outcome(call: &Call, response: Result<Json, Failure>) -> Outcome {
    match (call, response) {
        (Call::Delete(_), Ok(_)) => Outcome::Deleted,
        // The two resources store the value in different fields, so try both.
        (call, Ok(object)) => {
            let read = item(Resource::ConfigMaps, &object).or_else(|| item(Resource::Leases, &object));
            match (call.value(), read) {
                (None, Some((_, value, revision))) => Outcome::Found(value, revision),
                (Some(written), Some((_, value, revision))) if written == value => Outcome::Written(revision),
                (_, other) => Outcome::Unknown(format!("unexpected response: {other:?}")),
            }
        }
        (_, Err(Failure::Status(404, message))) if message.contains("namespace") => Outcome::Refused(message),
        (_, Err(Failure::Status(404, _))) => Outcome::Absent,
        (Call::Create(_), Err(Failure::Status(409, message))) if message.contains("already exists") => Outcome::Exists,
        (_, Err(Failure::Status(409, _))) => Outcome::Conflict,
        // Kubernetes clients assume that these codes are safe to retry, so the request must have had no effect.
        (_, Err(Failure::Status(code @ (400 | 401 | 403 | 422 | 429 | 503), message))) => {
            Outcome::Refused(format!("{code}: {message}"))
        }
        (_, Err(Failure::Status(code, message))) => Outcome::Unknown(format!("{code}: {message}")),
        (_, Err(Failure::Transport(message))) => Outcome::Unknown(message),
    }
}

fn parse_event(resource: Resource, line: &str) -> WatchEvent {
    let Ok(mut event) = serde_json::from_str::<Json>(line) else {
        return transport_error(&format!("invalid JSON in watch response: {line:?}"));
    };
    let kind = match event["type"].as_str() {
        Some("ADDED") => Kind::Added,
        Some("MODIFIED") => Kind::Modified,
        Some("DELETED") => Kind::Deleted,
        Some("BOOKMARK") => {
            let initial = event["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
            return match revision(&event["object"]) {
                Some(revision) => WatchEvent::Bookmark(revision, initial),
                None => transport_error(&format!("a bookmark without a revision: {line}")),
            };
        }
        _ => {
            let object = event["object"].take();
            let code = object["code"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap_or_default();
            return WatchEvent::Error(Failure::Status(code, object["message"].as_str().unwrap_or_default().to_owned()));
        }
    };

    let object = &event["object"];
    if !is_workload_object(object) {
        return match revision(object) {
            Some(revision) => WatchEvent::Other(revision),
            None => transport_error(&format!("an event without a revision: {line}")),
        };
    }

    match item(resource, object) {
        Some(item) => WatchEvent::Change(kind, item),
        None => transport_error(&format!("malformed event: {line}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_classified_as_kubernetes_clients_do() {
        let status = |code: u16, message: &str| Err(Failure::Status(code, message.to_owned()));
        let object = json!({"metadata": {"name": "k-1", "resourceVersion": "7"}, "data": {"value": "3"}});
        assert_eq!(outcome(&Call::Get, Ok(object.clone())), Outcome::Found(3, 7));
        assert_eq!(outcome(&Call::Create(3), Ok(object.clone())), Outcome::Written(7));
        assert!(
            matches!(outcome(&Call::Create(4), Ok(object)), Outcome::Unknown(_)),
            "the response has another write's value"
        );

        assert_eq!(outcome(&Call::Create(4), status(409, "configmaps \"k-1\" already exists")), Outcome::Exists);
        assert_eq!(outcome(&Call::Update(4, Some(1)), status(409, "modified")), Outcome::Conflict);
        assert_eq!(outcome(&Call::Delete(None), status(404, "configmaps \"k-1\" not found")), Outcome::Absent);
        assert!(matches!(outcome(&Call::Create(4), status(404, "namespaces \"x\" not found")), Outcome::Refused(_)));
        assert!(matches!(outcome(&Call::Create(4), status(503, "")), Outcome::Refused(_)));
        assert!(matches!(outcome(&Call::Create(4), status(504, "")), Outcome::Unknown(_)));
        assert!(matches!(outcome(&Call::Create(4), Err(Failure::Transport(String::new()))), Outcome::Unknown(_)));
    }

    #[test]
    fn watch_lines_parse_into_events() {
        let change = r#"{"type":"DELETED","object":{"metadata":{"name":"k-1","resourceVersion":"9"},"spec":{"holderIdentity":"4"}}}"#;
        assert_eq!(parse_event(Resource::Leases, change), WatchEvent::Change(Kind::Deleted, ("k-1".into(), 4, 9)));
        let other = r#"{"type":"ADDED","object":{"metadata":{"name":"kube-root-ca.crt","resourceVersion":"9"}}}"#;
        assert_eq!(parse_event(Resource::ConfigMaps, other), WatchEvent::Other(9));
        let end = r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"5","annotations":{"k8s.io/initial-events-end":"true"}}}}"#;
        assert_eq!(parse_event(Resource::ConfigMaps, end), WatchEvent::Bookmark(5, true));

        let expired = r#"{"type":"ERROR","object":{"kind":"Status","code":410,"message":"too old"}}"#;
        assert_eq!(
            parse_event(Resource::ConfigMaps, expired),
            WatchEvent::Error(Failure::Status(410, "too old".to_owned()))
        );
        assert!(matches!(parse_event(Resource::ConfigMaps, "{"), WatchEvent::Error(Failure::Transport(_))));
    }
}
