//! Makes a cluster a site of a hub. It runs on the Raft leader, and keeps its state in the cluster.
//!
//! ```text
//!  uplink ── assignments ──► targets ──► follower, one for each channel ──► download ──► values ──► apply, or release
//!    ▲  ├─► access                          │ records        ▲          └─► removal
//!    │  └─◄ gateway                         │                │
//!    └──────────── report ◄─────────────────┴──────────── health
//! ```
//!
//! Only `uplink` and `download` need the hub. A version is whole in the site's registry before any of it is applied, and an
//! interrupted apply is finished from there.

#![forbid(unsafe_code)]

mod access;
mod apply;
mod deployments;
mod doctor;
mod download;
mod follower;
mod gateway;
mod guards;
mod health;
mod identity;
mod jobs;
mod records;
mod release;
mod removal;
mod replicas;
mod space;
mod stores;
mod targets;
mod templates;
mod uplink;
mod values;
mod workloads;

use std::{path::PathBuf, sync::Arc};

use api_client::pool::Address;
use apiserver::ApiServer;
use auth::UserInfo;
use component_base::{Entropy, OsEntropy, Tasks};
use fleet::{Report, protocol::Assignment};
use fs_utils::disk_budget::DiskBudget;
use futures::{FutureExt, future::BoxFuture};
use kube::Client;
use raft::RaftStore;
use signature::PublicKeys;
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};

pub use self::uplink::check_hub;

/// The namespace of the site's own objects.
const NAMESPACE: &str = "kube-system";
/// The length of one message in the report.
const MESSAGE_CHARS_MAX: usize = 800;
const INSTANCE_LENGTH: usize = 12;

/// The settings of a site.
#[derive(Clone)]
pub struct Config {
    /// The servers of the hub.
    pub hub: Vec<Address>,
    /// The file with a site token. It is not needed once the site has enrolled.
    pub token_file: Option<PathBuf>,
    /// The name to enroll with.
    pub name: String,
    /// Whether the name is only a default.
    pub may_rename: bool,
    /// Differs between this host and a copy of its disk.
    pub hardware: String,
    /// The keys of which one must have signed each version.
    pub keys: Option<PublicKeys>,
    /// Whether the hub's users may use the site's API.
    pub allows_access: bool,
    /// The directory for partial downloads.
    pub download_dir: PathBuf,
    /// The free space that they must leave.
    pub disk_budget: DiskBudget,
    /// The arguments with which this binary prints the JSON report of `coracle doctor`.
    pub doctor_arguments: Vec<std::ffi::OsString>,
}

/// The state that the parts of a site share during one term.
struct Site {
    config: Config,
    api: ApiServer,
    client: Client,
    store: RaftStore,
    tasks: Tasks,
    started: Instant,
    /// See [`fleet::protocol::INSTANCE_HEADER`].
    instance: String,
    health: watch::Sender<health::Snapshot>,
    /// `None` until the hub has been reached.
    assignment: watch::Sender<Option<Assignment>>,
    report: watch::Sender<Report>,
    /// Channels write their objects one at a time, because they may share some.
    bundle_lock: Mutex<()>,
}

/// Follows the hub until the future is dropped. `api` must have the registry mounted.
pub fn run(config: Config, api: ApiServer, store: RaftStore, tasks: Tasks) -> BoxFuture<'static, ()> {
    let site = Arc::new(Site {
        config,
        client: Client::new(api.client_for(administrator("coracle:site".to_owned())), "default"),
        api,
        store,
        tasks,
        started: Instant::now(),
        instance: OsEntropy.suffix(INSTANCE_LENGTH),
        health: watch::Sender::default(),
        assignment: watch::Sender::new(None),
        report: watch::Sender::new(Report { version: apimachinery::VERSION.to_owned(), ..Report::default() }),
        bundle_lock: Mutex::default(),
    });
    async move {
        let uplink = uplink::Uplink::default();
        tokio::join!(
            uplink.maintain(&site).boxed(),
            targets::follow(&site, uplink.client()).boxed(),
            gateway::run(&site, &uplink).boxed(),
            health::follow(&site).boxed(),
            doctor::run(&site).boxed(),
        );
    }
    .boxed()
}

impl Site {
    /// Changes the report. It is sent only if that makes a difference.
    fn update_report(&self, change: impl FnOnce(&mut Report)) {
        self.report.send_if_modified(|report| {
            let before = report.clone();
            change(report);
            *report != before
        });
    }
}

fn administrator(name: String) -> UserInfo {
    UserInfo {
        name,
        groups: vec!["system:masters".to_owned(), "system:authenticated".to_owned()],
        ..UserInfo::default()
    }
}

/// Truncates a message for the report, whose size is limited.
fn abbreviate(text: &str) -> String {
    format!("{text:.MESSAGE_CHARS_MAX$}")
}
