//! The routes of encryption at rest. Both return an [`EncryptionStatus`].
//!
//! | method and path | action |
//! |---|---|
//! | `GET /coracle/v1/encryption` | reads the status; with `?after=REVISION`, first waits for a change |
//! | `POST /coracle/v1/encryption/rotate` | starts a key rotation, unless one is in progress |

use std::{sync::Arc, time::Duration};

use apiserver::{fail, respond};
use axum::{
    Router,
    body::Body,
    extract::{Query, State},
    routing::{get, post},
};
use encryption::KeyId;
use http::{Response, StatusCode};
use raft::Member;
use serde::{Deserialize, Serialize};
use serde_json::json;
use storage::{Store, StoreError};
use tokio::time::timeout;

use super::{Encryption, Phase, state::Records};

/// Time limit for waiting for a change. A long poll delays a graceful shutdown, so it is short.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of encryption at rest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionStatus {
    /// The phase of the latest rotation.
    pub phase: Phase,
    /// The key that encrypts new writes, or `None` before the migration of an unencrypted store.
    pub active_key: Option<KeyId>,
    /// The servers that have not completed the phase.
    pub waiting_for: Vec<Member>,
    /// The store's revision at this status.
    pub revision: u64,
}

/// Builds the router.
pub fn routes(encryption: Arc<Encryption>) -> Router {
    Router::new()
        .route("/coracle/v1/encryption", get(status))
        .route("/coracle/v1/encryption/rotate", post(rotate))
        .with_state(encryption)
}

#[derive(Debug, Deserialize)]
struct StatusQuery {
    after: Option<u64>,
}

async fn status(State(encryption): State<Arc<Encryption>>, Query(query): Query<StatusQuery>) -> Response<Body> {
    if let Some(revision) = query.after {
        // Without a change, the response repeats the status.
        let _ = timeout(LONG_POLL_TIMEOUT, encryption.wait_for_change(revision.min(encryption.store.revision()))).await;
    }
    into_response(encryption.status().await)
}

async fn rotate(State(encryption): State<Arc<Encryption>>) -> Response<Body> {
    into_response(encryption.start_rotation().await)
}

fn into_response(status: Result<EncryptionStatus, StoreError>) -> Response<Body> {
    match status {
        Ok(status) => respond::json(StatusCode::OK, &json!(status)),
        Err(error) => respond::status(&fail::store(&error)),
    }
}

impl Encryption {
    pub(super) async fn status(&self) -> Result<EncryptionStatus, StoreError> {
        let records = Records::read(&self.store).await?;
        Ok(EncryptionStatus {
            phase: records.state.phase,
            active_key: records.state.active,
            waiting_for: records.waiting_for(self.store.members()),
            revision: records.revision,
        })
    }

    pub(super) async fn start_rotation(&self) -> Result<EncryptionStatus, StoreError> {
        let records = Records::read(&self.store).await?;
        if records.state.phase == Phase::Complete {
            // If the condition fails, a concurrent request has started one.
            self.store.txn(records.transition(records.state.successor())).await?;
        }
        self.status().await
    }
}
