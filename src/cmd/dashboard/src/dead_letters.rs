//! Serves the number of a workload's dead letters. They are in the key-value service, whose protocol is binary.

use std::{pin::Pin, sync::Arc};

use axum::{
    Json,
    extract::{Path, State},
    response::{IntoResponse, Response},
};
use http::StatusCode;
use serde_json::json;

use crate::proxy::failure;

/// Counts the dead letters of a namespace and a workload, with the caller's credentials.
pub type DeadLetterCounter = Arc<dyn Fn(String, String) -> Counting + Send + Sync>;

/// An error is the status and the message of the response.
type Counting = Pin<Box<dyn Future<Output = Result<usize, (StatusCode, String)>> + Send>>;

pub async fn count(
    State(counter): State<DeadLetterCounter>,
    Path((namespace, workload)): Path<(String, String)>,
) -> Response {
    match counter(namespace, workload).await {
        Ok(count) => Json(json!({"count": count})).into_response(),
        Err((code, message)) => failure(code, &message),
    }
}
