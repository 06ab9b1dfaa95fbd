//! The routes for certificates. Requests arrive already authorized as non-resource URLs.
//!
//! | method and path | action |
//! |---|---|
//! | `GET /coracle/v1/trust` | returns the CA bundles that nodes need |
//! | `GET /coracle/v1/certificates` | lists the keys, the servers' certificates and the nodes that have not renewed |
//! | `POST /coracle/v1/certificates/rotate` | starts or finishes a rotation |

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::status::Status;
use apiserver::{endpoints::Failure, fail, respond};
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
use http::Response;
use jiff::Timestamp;
use kube::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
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
    client: Arc<dyn Fn() -> Option<Client> + Send + Sync>,
}

impl Context {
    fn client(&self) -> Result<Client, Failure> {
        (self.client)().ok_or_else(|| Status::service_unavailable("the API is not ready yet").into())
    }
}

/// Builds the routes of `coracle certificate`. The caller must authorize their requests. `client` returns an API client
/// with full privileges, once the API is ready.
pub fn routes(rotation: Arc<Rotation>, client: impl Fn() -> Option<Client> + Send + Sync + 'static) -> Router {
    Router::new()
        .route("/coracle/v1/trust", get(trust))
        .route(
            "/coracle/v1/certificates",
            get(|State(context): State<Context>| async { respond::result(list(context).await) }),
        )
        .route("/coracle/v1/certificates/rotate", post(handle_rotate))
        .with_state(Context { rotation, client: Arc::new(client) })
}

async fn trust(State(context): State<Context>) -> Response<Body> {
    let keyring = context.rotation.pki.keyring();
    respond::result(Ok(json!({
        "version": keyring.version(),
        "generation": keyring.generation(),
        "cluster": keyring.bundle(KeyName::Cluster),
        "kubeletServing": keyring.bundle(KeyName::KubeletServing),
    })))
}

async fn list(context: Context) -> Result<Value, Failure> {
    let client = context.client()?;
    let rotation = &context.rotation;
    let keyring = rotation.pki.keyring();
    let members = rotation.store.members();
    let mut servers = BTreeMap::<_, Vec<_>>::new();
    let mut warnings = Vec::new();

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
            Err(error) => warnings.push(format!("failed to query server {name:?}: {error}")),
        }
    }

    let pending_nodes = pending_nodes(&keyring, &client).await.unwrap_or_else(|error| {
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
    respond::result(rotate(context, request).await)
}

async fn rotate(context: Context, request: Result<Json<RotateRequest>, JsonRejection>) -> Result<Value, Failure> {
    let Json(request) = request.map_err(|error| Status::bad_request(error.body_text()))?;
    context.rotation.run(&request, &context.client()?).await.map_err(|error| match error {
        RotationError::Store(error) => fail::store(&error),
        RotationError::Pki(_) | RotationError::Api(_) => Status::internal(error),
        _ => fail::status(409, "Conflict", error.to_string(), None),
    })?;

    tracing::warn!(?request, "rotated the cluster's keys or certificates");
    Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success"}))
}
