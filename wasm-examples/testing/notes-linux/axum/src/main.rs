//! The app of ../../../notes/README.md, on axum and Tokio. Each note is a file.

use std::{convert::Infallible, env, fs, sync::Mutex, time::Duration};

use axum::{
    Json, Router,
    body::Bytes,
    extract::Path,
    http::{HeaderMap, StatusCode, header::AUTHORIZATION},
    response::{Html, IntoResponse, Sse, sse::Event},
    routing::get,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const VERSION: &str = "first";
const DIRECTORY: &str = "uploads";

/// Serializes the choice of IDs.
static WRITER: Mutex<()> = Mutex::new(());

#[tokio::main]
async fn main() -> std::io::Result<()> {
    let quote_url = env::var("QUOTE_URL").expect("QUOTE_URL is set");
    fs::create_dir_all(DIRECTORY)?;

    let page = Html(fs::read("public/index.html")?);
    let text = fs::read("public/quote.txt")?;
    let app = Router::new()
        .route("/", get(page))
        .route("/quote.txt", get(text))
        .route("/api/notes", get(async || Json(notes())).post(create_note))
        .route("/api/notes/{id}", get(get_note))
        .route("/api/quote", get(move || quote(quote_url)))
        .route("/api/events", get(events))
        .route("/api/version", get(VERSION));
    axum::serve(TcpListener::bind("0.0.0.0:3000").await?, app).await
}

fn notes() -> Vec<Value> {
    let read = |id| Some(json!({"id": id, "text": fs::read_to_string(format!("{DIRECTORY}/{id}")).ok()?}));
    (1..).map_while(read).collect()
}

async fn get_note(Path(id): Path<u32>) -> Result<Json<Value>, StatusCode> {
    notes().into_iter().find(|note| note["id"] == id).map(Json).ok_or(StatusCode::NOT_FOUND)
}

async fn create_note(headers: HeaderMap, body: Bytes) -> Result<(StatusCode, Json<Value>), StatusCode> {
    let token = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    if !env::var("TOKEN").is_ok_and(|expected| token == Some(&expected)) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    let draft: Value = serde_json::from_slice(&body).unwrap_or_default();
    let text = draft["text"].as_str().filter(|text| (1..=200).contains(&text.chars().count()));
    let text = text.ok_or(StatusCode::BAD_REQUEST)?;

    let _writing = WRITER.lock();
    let id = notes().len() + 1;
    fs::write(format!("{DIRECTORY}/{id}"), text).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok((StatusCode::CREATED, Json(json!({"id": id, "text": text}))))
}

async fn quote(url: String) -> Result<String, StatusCode> {
    let fetched = tokio::task::spawn_blocking(move || ureq::get(url).call()?.body_mut().read_to_string()).await;
    fetched.ok().and_then(Result::ok).ok_or(StatusCode::BAD_GATEWAY)
}

async fn events() -> impl IntoResponse {
    Sse::new(futures_util::stream::unfold((), async |()| {
        tokio::time::sleep(Duration::from_millis(200)).await;
        Some((Ok::<_, Infallible>(Event::default().data(notes().len().to_string())), ()))
    }))
}
