//! The app of `../notes/README.md`, on axum.

use std::{env, sync::LazyLock, time::Duration};

use anyhow::{Context, ensure};
use axum::{
    Json, Router,
    body::{Body, Bytes},
    extract::Path,
    http::{HeaderMap, StatusCode, header::AUTHORIZATION},
    response::{
        IntoResponse, Response,
        sse::{Event, Sse},
    },
    routing::get,
};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use spin_sdk::{
    http::Request,
    http_service,
    sqlite::{Connection, RowResult, Value},
};
use tower::ServiceExt;

const VERSION: &str = "first";

#[http_service]
async fn handle(request: Request) -> impl spin_sdk::http::IntoResponse {
    static APP: LazyLock<Router> = LazyLock::new(app);
    APP.clone().oneshot(request).await
}

fn app() -> Router {
    let authorization = format!("Bearer {}", env::var("TOKEN").expect("TOKEN is not set"));
    let quote_url = env::var("QUOTE_URL").expect("QUOTE_URL is not set");
    Router::new()
        .route("/api/notes", get(list_notes).post(move |headers, body| create_note(authorization, headers, body)))
        .route("/api/notes/{id}", get(get_note))
        .route("/api/quote", get(move || quote(quote_url)))
        .route("/api/events", get(events))
        .route("/api/version", get(VERSION))
        .route("/api/crash", get(crash))
}

#[derive(Deserialize)]
struct Draft {
    text: String,
}

impl Draft {
    fn parse(json: &[u8]) -> anyhow::Result<Self> {
        let draft: Self = serde_json::from_slice(json)?;
        ensure!((1..=200).contains(&draft.text.chars().count()), "text must have 1 to 200 characters");
        Ok(draft)
    }

    async fn insert(self) -> anyhow::Result<Note> {
        let rows = query("INSERT INTO notes (text) VALUES (?) RETURNING id, text", vec![self.text.into()]).await?;
        Note::from_row(rows.first().context("no row was inserted")?)
    }
}

#[derive(Serialize)]
struct Note {
    id: i64,
    text: String,
}

impl Note {
    fn from_row(row: &RowResult) -> anyhow::Result<Self> {
        Ok(Self { id: row.get(0).context("invalid ID")?, text: row.get::<&str>(1).context("invalid text")?.to_owned() })
    }
}

async fn query(sql: &str, parameters: Vec<Value>) -> anyhow::Result<Vec<RowResult>> {
    let database = Connection::open_default().await?;
    Ok(database.execute(sql, parameters).await?.collect().await?)
}

/// A response with the status code and text of a failure.
type Failure = (StatusCode, String);

fn internal(error: impl ToString) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

async fn list_notes() -> Result<Json<Vec<Note>>, Failure> {
    let rows = query("SELECT id, text FROM notes ORDER BY id", Vec::new()).await.map_err(internal)?;
    rows.iter().map(Note::from_row).collect::<Result<_, _>>().map(Json).map_err(internal)
}

async fn get_note(Path(id): Path<i64>) -> Result<Json<Note>, Failure> {
    let rows = query("SELECT id, text FROM notes WHERE id = ?", vec![id.into()]).await.map_err(internal)?;
    let row = rows.first().ok_or((StatusCode::NOT_FOUND, String::new()))?;
    Note::from_row(row).map(Json).map_err(internal)
}

async fn create_note(authorization: String, headers: HeaderMap, body: Bytes) -> Result<Response, Failure> {
    if headers.get(AUTHORIZATION).is_none_or(|header| *header != authorization) {
        return Err((StatusCode::UNAUTHORIZED, String::new()));
    }

    let draft = Draft::parse(&body).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    Ok((StatusCode::CREATED, Json(draft.insert().await.map_err(internal)?)).into_response())
}

async fn quote(url: String) -> Result<Body, Failure> {
    let response = spin_sdk::http::get(url).await.map_err(internal)?;
    Ok(Body::new(response.into_body()))
}

async fn events() -> impl IntoResponse {
    Sse::new(stream::iter(0_u64..).then(async |index| {
        if index > 0 {
            spin_sdk::time::sleep(Duration::from_millis(200)).await;
        }
        let rows = query("SELECT count(*) FROM notes", Vec::new()).await?;
        let count: u64 = rows.first().and_then(|row| row.get(0)).context("invalid count")?;
        anyhow::Ok(Event::default().data(count.to_string()))
    }))
}

async fn crash() {
    panic!("requested by the client");
}

spin_sdk::wit_bindgen::generate!({
    inline: "package example:notes; world handlers {
        record metadata { topic: string }
        record tick { timestamp: u64 }
        variant error { other(string) }
        export handle-message: async func(payload: list<u8>, metadata: metadata) -> result<_, error>;
        export handle-cron-event: async func(tick: tick) -> result<_, error>;
    }",
    runtime_path: "spin_sdk::wit_bindgen::rt",
});

struct Handlers;
export!(Handlers);

impl Guest for Handlers {
    async fn handle_message(payload: Vec<u8>, _: Metadata) -> Result<(), Error> {
        Draft::parse(&payload)?.insert().await?;
        Ok(())
    }

    async fn handle_cron_event(tick: Tick) -> Result<(), Error> {
        query("INSERT INTO ticks VALUES (?)", vec![tick.timestamp.cast_signed().into()]).await?;
        Ok(())
    }
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        Self::Other(error.to_string())
    }
}
