//! A Hrana 3 server on real SQLite, which stands in for sqld. It shares no code with the client.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use http::{Request, Response, header};
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, params_from_iter, types::Value as Sql};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;

pub(super) const TOKEN: &str = "the-right-token";

pub(super) struct TestServer {
    dir: TempDir,
    /// The idle streams by baton. `None` marks one that has expired.
    streams: Mutex<HashMap<String, Option<Connection>>>,
    /// The number of requests that have begun, which also makes batons unique.
    pub requests: watch::Sender<usize>,
    /// The number of streams that clients have closed.
    pub closed: watch::Sender<usize>,
    pub base_url: Mutex<Option<String>>,
}

impl TestServer {
    pub fn new() -> Arc<Self> {
        // Other tests of this process need the guests' allocator, which cannot be installed after the first connection.
        sqlite_client::initialize();
        Arc::new(Self {
            dir: tempfile::tempdir().expect("create temp dir"),
            streams: Mutex::default(),
            requests: watch::Sender::new(0),
            closed: watch::Sender::new(0),
            base_url: Mutex::default(),
        })
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("data.db")
    }

    pub fn expire_streams(&self) {
        self.streams.lock().values_mut().for_each(|stream| *stream = None);
    }

    pub fn restart(&self) {
        self.streams.lock().clear();
    }

    pub fn handle(&self, request: &Request<Bytes>) -> Response<Bytes> {
        let mut baton = String::new();
        self.requests.send_modify(|count| {
            *count += 1;
            baton = format!("baton-{count}");
        });

        let (status, body) = self.respond(request, baton);
        Response::builder().status(status).body(body.into()).expect("a response")
    }

    fn respond(&self, request: &Request<Bytes>, next_baton: String) -> (u16, String) {
        let authorization = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        if authorization != Some(&format!("Bearer {TOKEN}")) {
            return (401, json!({"error": format!("invalid credentials {authorization:?}")}).to_string());
        }
        if request.method() != "POST" || request.uri().path() != "/v3/pipeline" {
            return (404, String::new());
        }

        let pipeline: Value = serde_json::from_slice(request.body()).expect("JSON");
        let stream = match pipeline["baton"].as_str().map(|baton| self.streams.lock().remove(baton)) {
            None => Connection::open(self.path()).expect("open the database"),
            Some(Some(Some(stream))) => stream,
            Some(Some(None)) => return (500, json!({"message": "expired", "code": "STREAM_EXPIRED"}).to_string()),
            Some(None) => return (400, "Received an invalid baton".to_owned()),
        };

        let mut stream = Some(stream);
        let requests = pipeline["requests"].as_array().expect("requests");
        let results: Vec<_> = requests.iter().map(|request| self.run(&mut stream, request)).collect();
        let baton = stream.map(|stream| {
            self.streams.lock().insert(next_baton.clone(), Some(stream));
            next_baton
        });
        (200, json!({"baton": baton, "base_url": *self.base_url.lock(), "results": results}).to_string())
    }

    fn run(&self, stream: &mut Option<Connection>, request: &Value) -> Value {
        let connection = stream.as_ref().expect("an open stream");
        let response = match request["type"].as_str().expect("a type") {
            "execute" => execute(connection, &request["stmt"]).map(|result| json!({"result": result})),
            "sequence" => connection.execute_batch(request["sql"].as_str().expect("SQL")).map(|()| json!({})),
            "get_autocommit" => Ok(json!({"is_autocommit": connection.is_autocommit()})),
            "close" => {
                *stream = None;
                self.closed.send_modify(|count| *count += 1);
                Ok(json!({}))
            }
            other => panic!("unknown request {other}"),
        };

        match response {
            Ok(mut response) => {
                response["type"] = request["type"].clone();
                json!({"type": "ok", "response": response})
            }
            Err(error) => {
                let is_full = error.sqlite_error_code() == Some(ErrorCode::DiskFull);
                let code = if is_full { "SQLITE_FULL" } else { "SQLITE_UNKNOWN" };
                json!({"type": "error", "error": {"message": error.to_string(), "code": code}})
            }
        }
    }
}

fn execute(connection: &Connection, stmt: &Value) -> rusqlite::Result<Value> {
    let sql = stmt["sql"].as_str().expect("SQL");
    let mut statement = connection.prepare(sql)?;
    let cols: Vec<_> = statement.column_names().map(|name| json!({"name": name, "decltype": null})).collect();

    let arguments = stmt["args"].as_array().expect("arguments").iter().map(from_json);
    let mut cursor = statement.query(params_from_iter(arguments))?;
    let mut rows = Vec::new();
    while let Some(row) = cursor.next()? {
        rows.push((0..cols.len()).map(|index| row.get(index).map(to_json)).collect::<Result<Vec<_>, _>>()?);
    }

    // The specification leaves both values undefined for other statements.
    let is_any = |keywords: &[&str]| keywords.iter().any(|keyword| sql.starts_with(keyword));
    let changes = if is_any(&["INSERT", "UPDATE", "DELETE"]) { connection.changes() } else { 0 };
    let rowid = is_any(&["INSERT"]).then(|| connection.last_insert_rowid().to_string());
    Ok(json!({"cols": cols, "rows": rows, "affected_row_count": changes, "last_insert_rowid": rowid}))
}

fn from_json(value: &Value) -> Sql {
    let text = |field: &str| value[field].as_str().expect("a string");
    match text("type") {
        "null" => Sql::Null,
        "integer" => Sql::Integer(text("value").parse().expect("an integer")),
        "float" => Sql::Real(value["value"].as_f64().expect("a number")),
        "text" => Sql::Text(text("value").to_owned()),
        "blob" => Sql::Blob(STANDARD_NO_PAD.decode(text("base64")).expect("base64")),
        other => panic!("unknown type {other}"),
    }
}

fn to_json(value: Sql) -> Value {
    match value {
        Sql::Null => json!({"type": "null"}),
        Sql::Integer(integer) => json!({"type": "integer", "value": integer.to_string()}),
        Sql::Real(real) => json!({"type": "float", "value": real}),
        Sql::Text(text) => json!({"type": "text", "value": text}),
        Sql::Blob(blob) => json!({"type": "blob", "base64": STANDARD_NO_PAD.encode(blob)}),
    }
}
