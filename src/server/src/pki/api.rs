//! The routes for certificates. Requests arrive already authorized as non-resource URLs.
//!
//! | method and path | action |
//! |---|---|
//! | `GET /coracle/v1/trust` | returns the CA bundles that nodes need |
//! | `GET /coracle/v1/certificates` | lists the keys, the servers' certificates and the nodes that have not renewed |
//! | `POST /coracle/v1/certificates/rotate` | starts or finishes a rotation |

use std::{collections::BTreeMap, sync::Arc};

use apiserver::{ApiServer, endpoints::Failure, fail, respond};
use auth::{
    keyring::{Key, KeyName, Keyring},
    tokens,
};
use axum::{
    Json, Router,
    body::Body,
    extract::{State, rejection::JsonRejection},
    routing::{get, post},
};
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{
    LeafInfo, RotateRequest, Rotation,
    rotation::{RotationError, pending_nodes},
};

/// The response body of the certificate list.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateList {
    /// The CAs and service account keys.
    pub keys: Vec<KeyInfo>,
    /// The leaf certificates, by server name.
    pub servers: BTreeMap<String, Vec<LeafInfo>>,
    /// The nodes that have not renewed their certificates since the last rotation.
    pub pending_nodes: Vec<String>,
    /// The servers that are unreachable or have other keys.
    pub warnings: Vec<String>,
}

/// The public details of a key.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyInfo {
    /// Its purpose.
    pub name: KeyName,
    /// `signing`, `retiring` or `staged`.
    pub state: String,
    /// The common name of a CA, or the `kid` of a service account key.
    pub id: String,
    /// The end of a CA's validity.
    pub expires: Option<Timestamp>,
}

#[derive(Clone)]
struct Context {
    rotation: Arc<Rotation>,
    api: watch::Receiver<Option<ApiServer>>,
}

impl Context {
    fn api(&self) -> Result<ApiServer, Failure> {
        self.api.borrow().clone().ok_or_else(|| fail::unavailable("the API is not ready yet").into())
    }
}

/// Builds the router. `api` is the API server that serves it.
pub fn routes(rotation: Arc<Rotation>, api: watch::Receiver<Option<ApiServer>>) -> Router {
    Router::new()
        .route("/coracle/v1/trust", get(trust))
        .route("/coracle/v1/certificates", get(|State(context): State<Context>| async { respond(list(context).await) }))
        .route("/coracle/v1/certificates/rotate", post(handle_rotate))
        .with_state(Context { rotation, api })
}

async fn trust(State(context): State<Context>) -> Response<Body> {
    let keyring = context.rotation.pki.keyring();
    respond(Ok(json!({
        "version": keyring.version(),
        "generation": keyring.generation(),
        "cluster": keyring.bundle(KeyName::Cluster),
        "kubeletServing": keyring.bundle(KeyName::KubeletServing),
    })))
}

async fn list(context: Context) -> Result<Value, Failure> {
    let (api, rotation) = (context.api()?, &context.rotation);
    let (keyring, members) = (rotation.pki.keyring(), rotation.store.members());
    let (mut servers, mut warnings) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());

    for (member, state) in members.iter().zip(rotation.states(&members).await) {
        let name = &member.server.name;
        match state {
            Ok(state) => {
                if state.keyring != *keyring {
                    warnings
                        .push(format!("server {name:?} has other keys; repeat the last `coracle certificate rotate`"));
                }
                servers.entry(name.clone()).or_default().extend(state.leaves);
            }
            Err(reason) => warnings.push(format!("failed to query server {name:?}: {reason}")),
        }
    }

    let pending_nodes = pending_nodes(&keyring, &api).await.unwrap_or_else(|error| {
        warnings.push(format!("failed to list the nodes: {error}"));
        Vec::new()
    });
    Ok(json!(CertificateList { keys: describe_keys(&keyring), servers, pending_nodes, warnings }))
}

fn describe_keys(keyring: &Keyring) -> Vec<KeyInfo> {
    let mut keys = Vec::new();
    for name in KeyName::CAS.into_iter().chain([KeyName::ServiceAccount]) {
        let slot = keyring.slot(name);
        let states =
            [("signing", Some(&slot.signing)), ("retiring", slot.retiring.as_ref()), ("staged", slot.staged.as_ref())];
        keys.extend(states.into_iter().filter_map(|(state, key)| {
            let (id, expires) = identify(key?)?;
            Some(KeyInfo { name, state: state.to_owned(), id, expires })
        }));
    }
    keys
}

fn identify(key: &Key) -> Option<(String, Option<Timestamp>)> {
    if key.certificate.is_empty() {
        return Some((tokens::key_id(&key.private_key).ok()?, None));
    }

    let (_, pem) = x509_parser::pem::parse_x509_pem(key.certificate.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let name = certificate.subject().iter_common_name().find_map(|name| name.as_str().ok()).unwrap_or_default();
    Some((name.to_owned(), Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()))
}

async fn handle_rotate(
    State(context): State<Context>,
    request: Result<Json<RotateRequest>, JsonRejection>,
) -> Response<Body> {
    respond(rotate(context, request).await)
}

async fn rotate(context: Context, request: Result<Json<RotateRequest>, JsonRejection>) -> Result<Value, Failure> {
    let Json(request) = request.map_err(|error| fail::bad_request(error.body_text()))?;
    context.rotation.run(&request, &context.api()?).await.map_err(|error| match error {
        RotationError::Store(error) => fail::store(&error),
        RotationError::Pki(_) | RotationError::Api(_) => fail::internal(error),
        _ => fail::status(409, "Conflict", error.to_string(), None),
    })?;

    tracing::warn!(?request, "rotated the cluster's keys or certificates");
    Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success"}))
}

fn respond(result: Result<Value, Failure>) -> Response<Body> {
    match result {
        Ok(body) => respond::json(StatusCode::OK, &body),
        Err(status) => respond::status(&status),
    }
}
