//! The route behind a Deployment's [`files`](pod_annotations::written_files::SUBRESOURCE) subresource. The runtime has the files.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::{Query, State},
    http::{Method, StatusCode},
    routing::get,
};
use pod_annotations::written_files::KUBELET_PATH;
use runtime_ipc::{
    rpc::{self, Peer},
    written_files::{Action, Layer, WrittenFiles},
};
use serde::Deserialize;

use super::handlers::{Api, ApiState};

#[derive(Deserialize)]
struct Parameters {
    namespace: String,
    uid: String,
    app: Option<String>,
    pod: Option<String>,
    #[serde(default)]
    temporary: String,
}

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new().route(KUBELET_PATH, get(forward).post(forward).delete(forward))
}

async fn forward(
    State(api): ApiState,
    method: Method,
    Query(parameters): Query<Parameters>,
) -> Result<Json<Vec<Layer>>, (StatusCode, String)> {
    let Parameters { namespace, uid, app, pod, temporary } = parameters;
    let action = match method {
        Method::POST => Action::Prefer,
        Method::DELETE => Action::Drop,
        _ => Action::List,
    };
    if app.is_none() && action != Action::Drop {
        return Err((StatusCode::BAD_REQUEST, "the parameter app is required".to_owned()));
    }
    if **api.context.runtime_name.load() != cri::RUNTIME_NAME {
        return Ok(Json(Vec::new()));
    }

    let request = WrittenFiles { action: action.into(), namespace, namespace_uid: uid, app, pod, temporary };
    match rpc::call(Peer::Runtime, &rpc::runtime_socket(&api.context.config.cri_socket), &request).await {
        Ok(response) => Ok(Json(response.layers)),
        Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    }
}
