//! Streams values that this process derives from its own watches, with the same functions as the CLI. The protocol is that of
//! [`stream`], and the body has one line of JSON for each new value.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Query, State, WebSocketUpgrade},
    response::Response,
    routing::get,
};
use futures::{Stream, StreamExt};
use kube::Client;
use rollout::app::health::HealthWatch;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{sites, stream};

/// A burst of changes costs one computation and one render.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Deserialize)]
struct Selection {
    namespace: Option<String>,
}

pub fn routes() -> Router<Client> {
    Router::new().route("/health", get(health)).route("/sites", get(sites))
}

/// Each value has the health of all workloads by their UIDs.
async fn health(
    State(client): State<Client>,
    Query(selection): Query<Selection>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let values =
        futures::stream::unfold(HealthWatch::new(&client, selection.namespace.as_deref()), async |mut watch| {
            let workloads = watch.next().await.into_iter().filter(|assessment| assessment.id.kind != "Pod");
            Some((Value::from_iter(workloads.map(|it| (it.id.uid, json!(it.health)))), watch))
        });
    respond(upgrade, values)
}

async fn sites(State(client): State<Client>, upgrade: WebSocketUpgrade) -> Response {
    respond(upgrade, sites::watch(&client))
}

fn respond(upgrade: WebSocketUpgrade, values: impl Stream<Item = Value> + Send + 'static) -> Response {
    let lines = futures::stream::unfold((values.boxed(), String::new()), async |(mut values, last)| {
        loop {
            if !last.is_empty() {
                sleep(PAUSE).await;
            }
            let line = format!("{}\n", values.next().await?);
            if line != last {
                return Some((Ok::<_, Infallible>(line.clone()), (values, line)));
            }
        }
    });
    stream::serve(upgrade, async { Response::new(Body::from_stream(lines)) })
}
