//! Serves the CLI's summaries of a workload. The page cannot read guest data through the proxy, because the protocols of
//! the key-value and SQLite services are binary, and its URLs must be those that `coracle status` prints.

use std::{pin::Pin, sync::Arc};

use axum::{
    Json,
    extract::{Path, State},
    response::{IntoResponse, Response},
};
use http::StatusCode;
use serde_json::Value;

use crate::proxy::failure;

/// Reads a summary for a namespace and a workload, with the caller's credentials.
pub type WorkloadQuery = Arc<dyn Fn(String, String) -> PendingQuery + Send + Sync>;

/// The body of the response, or its status and message.
pub type QueryResult = Result<Value, (StatusCode, String)>;

type PendingQuery = Pin<Box<dyn Future<Output = QueryResult> + Send>>;

pub async fn respond(
    State(query): State<WorkloadQuery>,
    Path((namespace, workload)): Path<(String, String)>,
) -> Response {
    match query(namespace, workload).await {
        Ok(summary) => Json(summary).into_response(),
        Err((code, message)) => failure(code, &message),
    }
}
