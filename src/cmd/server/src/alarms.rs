//! The `/coracle/v1/alarms` route: `GET` lists the active alarms of the cluster's store and the guest store, and `DELETE` disarms them.
//!
//! Servers clear alarms themselves, except when only an operator can decide which replica is correct.

use std::sync::Arc;

use apiserver::{fail, respond};
use axum::{Router, body::Body, extract::State, routing::get};
use guest_store::GuestStore;
use http::{Response, StatusCode};
use raft::RaftStore;
use serde::{Deserialize, Serialize};
use serde_json::json;
use storage::{Alarm, AlarmKind, Store};

/// The response body of the alarm routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarms {
    /// The alarms of the cluster's store and then of the guest store, each ordered by member ID.
    pub alarms: Vec<ActiveAlarm>,
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveAlarm {
    /// The affected member's ID, or 0 for the whole cluster.
    pub member: u64,
    /// etcd's name for the alarm type, such as `NOSPACE`.
    pub alarm: String,
    /// Whether it is an alarm of the guest store.
    #[serde(default, rename = "guestStore", skip_serializing_if = "std::ops::Not::not")]
    pub guest_store: bool,
}

impl ActiveAlarm {
    /// Describes what the alarm affects, such as `server 2`.
    pub fn scope(&self) -> String {
        match (self.guest_store, self.member) {
            (false, 0) => "the cluster".to_owned(),
            (false, member) => format!("server {member}"),
            (true, 0) => "the guest store".to_owned(),
            (true, member) => format!("the guest store of server {member}"),
        }
    }
}

#[derive(Clone)]
struct Stores {
    cluster: RaftStore,
    guests: Arc<GuestStore>,
}

impl Stores {
    /// Returns each active alarm with its store and its description.
    fn alarms(&self) -> Vec<(RaftStore, Alarm, ActiveAlarm)> {
        let mut active = Vec::new();
        for (store, guest_store) in
            [(self.cluster.clone(), false)].into_iter().chain(self.guests.store().map(|store| (store, true)))
        {
            for alarm in store.keyspace().alarms() {
                let description =
                    ActiveAlarm { member: alarm.member, alarm: alarm.kind.name().to_owned(), guest_store };
                active.push((store.clone(), alarm, description));
            }
        }
        active
    }
}

/// Builds the router.
pub fn routes(cluster: RaftStore, guests: Arc<GuestStore>) -> Router {
    Router::new().route("/coracle/v1/alarms", get(list).delete(disarm)).with_state(Stores { cluster, guests })
}

async fn list(State(stores): State<Stores>) -> Response<Body> {
    // The guest store rejects writes long before it raises an alarm itself.
    let without_space = match stores.guests.servers_without_space().await {
        Ok(members) => members,
        Err(error) => return respond::status(&fail::store(&error)),
    };
    let no_space = |member| ActiveAlarm { member, alarm: AlarmKind::NoSpace.name().to_owned(), guest_store: true };

    let mut alarms: Vec<ActiveAlarm> = without_space.into_iter().map(no_space).collect();
    alarms.extend(stores.alarms().into_iter().map(|(_, _, description)| description));
    alarms.sort_by_key(|alarm| (alarm.guest_store, alarm.member));
    alarms.dedup();
    alarm_response(alarms)
}

/// Disarms all alarms and returns them.
async fn disarm(State(stores): State<Stores>) -> Response<Body> {
    let mut disarmed = Vec::new();
    for (store, alarm, description) in stores.alarms() {
        if let Err(error) = store.set_alarm(alarm, false).await {
            return respond::status(&fail::store(&error));
        }
        tracing::warn!(%alarm, guest_store = description.guest_store, "alarm disarmed through the API");
        disarmed.push(description);
    }
    alarm_response(disarmed)
}

fn alarm_response(alarms: Vec<ActiveAlarm>) -> Response<Body> {
    respond::json(StatusCode::OK, &json!(Alarms { alarms }))
}
