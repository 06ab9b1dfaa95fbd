//! Serves the CLI's results and actions for one workload, so that the page has no rules of its own for them.

use std::sync::{Arc, mpsc};

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    response::{IntoResponse, Response},
    routing::{delete, get},
};
use component_base::errors::error_chain;
use guest_data_client::{dead_letters::DeadLetters, keyvalue};
use http::StatusCode;
use kube::Client;
use pod_annotations::key_value::DEFAULT_STORE;
use rollout::{
    AppClient, Event, Reporter,
    app::{
        App, Routes,
        data::Location,
        inventory::{self, InventoryError},
        status,
    },
    database::Catalog,
    guest_api::key_value_client,
    objects::Objects,
    update,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::proxy::failure;

/// The page polls the number of keys, and counting reads them all.
const KEYS_MAX: usize = 10_000;
const STORES_MAX: usize = 20;

#[derive(Deserialize)]
struct Workload {
    kind: String,
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct Scale {
    replicas: i32,
}

#[derive(Deserialize)]
struct Precondition {
    uid: String,
}

struct Failure(StatusCode, String);

pub fn routes() -> Router<Client> {
    Router::new()
        .route("/urls", get(list_urls))
        .route("/data", get(describe_data))
        .route("/dead-letters", get(count_dead_letters))
        .route("/autoscaling", get(check_autoscalers))
        .route("/app", delete(delete_app))
}

/// Returns the URLs that `coracle status` prints.
async fn list_urls(State(client): State<Client>, Path(workload): Path<Workload>) -> Result<Json<Value>, Failure> {
    match tokio::try_join!(workload.get(&client), Routes::read(&client, Some(&workload.namespace))) {
        Ok((app, routes)) => Ok(Json(json!({"urls": routes.urls(&app)}))),
        Err(rollout::Error::NotFound { .. }) => Ok(Json(json!({"urls": []}))),
        Err(error) => Err(error.into()),
    }
}

/// Returns the locations that `coracle status` prints, and the sizes of the databases and stores there.
async fn describe_data(State(client): State<Client>, Path(workload): Path<Workload>) -> Result<Json<Value>, Failure> {
    let app = workload.get(&client).await?;
    let status = status::read(&client, &app).await?;

    let mut data = json!({"locations": status.data, "databases": [], "stores": []});
    if !status.is_linux {
        match measure(&client, &app).await {
            Ok((databases, stores)) => {
                data["databases"] = databases.into();
                data["stores"] = stores.into();
            }
            // The locations need fewer permissions.
            Err(error) => data["error"] = error.to_string().into(),
        }
    }
    Ok(Json(data))
}

async fn measure(client: &Client, app: &App) -> Result<(Vec<Value>, Vec<Value>), InventoryError> {
    let databases = inventory::databases(&Catalog::new(client.clone(), app.namespace.clone()), &app.data).await?;
    let databases = databases.iter().map(|database| json!({"name": database.name, "size": database.size})).collect();

    let key_value = key_value_client(client.clone(), &app.namespace);
    let mut names = inventory::own_stores(&key_value, &app.data).await?;
    names.truncate(STORES_MAX);
    if matches!(app.data.key_value, Location::NamespaceStore | Location::SpinStore(_)) {
        names.push(DEFAULT_STORE.to_owned());
    }

    let mut stores = Vec::new();
    for name in names {
        let keys = inventory::keys(&key_value, &name, KEYS_MAX + 1).await?.len();
        stores
            .extend((keys > 0).then(|| json!({"name": name, "keys": keys.min(KEYS_MAX), "hasMore": keys > KEYS_MAX})));
    }
    Ok((databases, stores))
}

async fn count_dead_letters(
    State(client): State<Client>,
    Path(workload): Path<Workload>,
) -> Result<Json<Value>, Failure> {
    match DeadLetters(Arc::new(key_value_client(client, &workload.namespace))).list(Some(&workload.name)).await {
        Ok(letters) => Ok(Json(json!({"count": letters.len()}))),
        Err(keyvalue::Error::Rejected(message)) => Err(Failure(StatusCode::FORBIDDEN, message)),
        Err(error) => Err(Failure(StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    }
}

/// Rejects a scale as `coracle scale` does, or else returns that command's warnings.
async fn check_autoscalers(
    State(client): State<Client>,
    Path(Workload { kind, namespace, name }): Path<Workload>,
    Query(Scale { replicas }): Query<Scale>,
) -> Result<Json<Value>, Failure> {
    let (sender, warnings) = mpsc::channel();
    let reporter = Reporter::new(move |event| {
        if let Event::Warning(warning) = event {
            // The receiver outlives the check.
            let _ = sender.send(warning.to_string());
        }
    });
    update::check_autoscalers(&AppClient::new(client, &namespace, &name, reporter), &kind, replicas).await?;
    Ok(Json(json!({"warnings": Vec::from_iter(warnings.try_iter())})))
}

/// Deletes the objects that `coracle delete` does.
async fn delete_app(
    State(client): State<Client>,
    Path(workload): Path<Workload>,
    Query(Precondition { uid }): Query<Precondition>,
) -> Result<Json<Value>, Failure> {
    if workload.get(&client).await?.uid != Some(uid) {
        return Err(Failure(StatusCode::CONFLICT, format!("{} has been created again", workload.name)));
    }
    let app = AppClient::new(client, &workload.namespace, &workload.name, Reporter::new(drop));
    Ok(Json(json!({"deleted": Objects::new(&app).delete().await?})))
}

impl Workload {
    async fn get(&self, client: &Client) -> Result<App, rollout::Error> {
        App::get_of_kind(client, &self.kind, &self.namespace, &self.name).await
    }
}

impl From<rollout::Error> for Failure {
    fn from(error: rollout::Error) -> Self {
        let code = match error {
            rollout::Error::NotFound { .. } => StatusCode::NOT_FOUND,
            rollout::Error::Autoscaled { .. } => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, error_chain(&error))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        failure(self.0, &self.1)
    }
}
