//! The `/coracle/v1/alarms` route: `GET` lists the store's active alarms, and `DELETE` disarms them.
//!
//! Servers clear alarms themselves, except when only an operator can decide which replica is correct.

use apiserver::{fail, respond};
use axum::{Router, body::Body, extract::State, routing::get};
use http::{Response, StatusCode};
use raft::RaftStore;
use serde::{Deserialize, Serialize};
use serde_json::json;
use storage::{Alarm, Store};

/// The response body of the alarm routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarms {
    /// The alarms, ordered by member ID.
    pub alarms: Vec<ActiveAlarm>,
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveAlarm {
    /// The affected member's ID, or 0 for the whole cluster.
    pub member: u64,
    /// etcd's name for the alarm type, such as `NOSPACE`.
    pub alarm: String,
}

impl FromIterator<Alarm> for Alarms {
    fn from_iter<I: IntoIterator<Item = Alarm>>(alarms: I) -> Self {
        let convert = |Alarm { member, kind }| ActiveAlarm { member, alarm: kind.name().to_owned() };
        Self { alarms: alarms.into_iter().map(convert).collect() }
    }
}

/// Builds the router.
pub fn routes(store: RaftStore) -> Router {
    Router::new().route("/coracle/v1/alarms", get(list).delete(disarm)).with_state(store)
}

async fn list(State(store): State<RaftStore>) -> Response<Body> {
    alarm_response(store.keyspace().alarms())
}

/// Disarms all alarms and returns them.
async fn disarm(State(store): State<RaftStore>) -> Response<Body> {
    let alarms = store.keyspace().alarms();
    for alarm in &alarms {
        if let Err(error) = store.set_alarm(*alarm, false).await {
            return respond::status(&fail::store(&error));
        }
        tracing::warn!(%alarm, "alarm disarmed through the API");
    }
    alarm_response(alarms)
}

fn alarm_response(alarms: impl IntoIterator<Item = Alarm>) -> Response<Body> {
    respond::json(StatusCode::OK, &json!(alarms.into_iter().collect::<Alarms>()))
}
