//! Applies a directory of manifests at start and on change, and prunes the objects that leave it.
//!
//! ```text
//!  directory   reads and watches the files
//!  inventory   the record of the objects that each server applies, and the rules between servers
//!  sync        one pass: apply, then prune what `retention` does not keep
//!  bundle      the same pass for the manifests of a channel
//!  ownership   the rules between channels
//! ```
//!
//! Every server with a directory runs this, whether or not it is the leader, because only it can read its files. The
//! servers coordinate through one inventory each, a Secret that lists the objects that the server applies. If several
//! have an object, the one with the lowest member ID applies it, and it is pruned only once none has it.

mod bundle;
mod directory;
mod inventory;
mod ownership;
mod retention;
mod sync;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use api_client::Reflector;
use component_base::Backoff;
use event_recorder::{Recorder, Severity};
use fs_utils::watch::FsWatch;
use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, select_all},
    stream,
};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt, runtime::watcher};
use raft::RaftStore;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

pub use self::{
    bundle::{Bundle, BundleError},
    inventory::ObjectId,
    ownership::CHANNEL_MANAGER_PREFIX,
};
use self::{
    directory::Scan,
    inventory::Inventories,
    ownership::Owner,
    sync::{Problem, Report},
};

/// Coalesces the changes of one copy or checkout.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// How long the directory must be unchanged before anything is pruned. Editors and deployment tools delete files before
/// they write them again.
const PRUNE_DELAY: Duration = Duration::from_secs(3);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// The number of failed passes that are not reported. Many failures are transient, such as a new namespace's missing
/// ServiceAccount.
const UNREPORTED_RETRIES: u32 = 3;
/// A persistent failure is reported again after this many retries, before its Event expires.
const RETRIES_PER_REPORT: u32 = 30;

/// No inotify instance is available for the directory.
#[derive(Debug, thiserror::Error)]
#[error("failed to watch --manifests-dir: {0}; raise the sysctl fs.inotify.max_user_instances")]
pub struct WatchError(#[source] io::Error);

/// Keeps the cluster in line with one server's directory.
pub struct Controller {
    dir: PathBuf,
    files: FsWatch,
    client: Client,
    store: RaftStore,
    inventories: Inventories,
    events: Recorder,
    /// The problems of the latest pass that have been reported.
    reported: BTreeSet<Problem>,
}

/// The reason for a pass.
#[derive(PartialEq, Eq)]
enum Trigger {
    Files,
    Peers,
    Timer,
}

impl Controller {
    /// `client` must have full privileges. `cluster` is the short cluster ID.
    pub fn new(
        dir: PathBuf,
        client: Client,
        store: RaftStore,
        cluster: &str,
        events: Recorder,
    ) -> Result<Self, WatchError> {
        let files = FsWatch::new().map_err(WatchError)?;
        let inventories = Inventories::new(client.clone(), cluster, store.id());
        Ok(Self { dir, files, client, store, inventories, events, reported: BTreeSet::new() })
    }

    /// Runs until the future is dropped.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        let files = self.files.clone();
        async move {
            tokio::join!(files.run(), self.follow());
        }
        .boxed()
    }

    async fn follow(&mut self) {
        let mut peers = self.peer_changes().boxed();
        let mut digest = None;
        let mut changed_at = Instant::now();
        let mut trigger = Trigger::Timer;
        let mut timer = None;
        let mut retries = 0;

        loop {
            // The new watches exist before the files are read, so no change is missed.
            let Some(mut scan) = self.scan().await else { return };
            let watches = std::mem::take(&mut scan.watches);
            let has_changed = digest.replace(scan.digest) != Some(scan.digest);
            if has_changed {
                changed_at = Instant::now();
                retries = 0;
            }

            // A file event that left the content unchanged needs no pass, and must not cut the backoff short.
            if has_changed || trigger != Trigger::Files {
                let prune_at = changed_at + PRUNE_DELAY;
                let may_prune = Instant::now() >= prune_at;
                let report = self.sync(scan, may_prune).await;
                // Nothing else triggers a pass once the directory has been unchanged for long enough to prune.
                let prune_timer = (report.is_pruning_due && !may_prune).then_some(prune_at);
                timer = if report.needs_retry {
                    retries += 1;
                    prune_timer.into_iter().chain([Instant::now() + BACKOFF.delay_after(retries)]).min()
                } else {
                    retries = 0;
                    prune_timer
                };
                self.report(report.problems, retries);
            }

            let changes: Vec<_> = watches.iter().map(|watch| Box::pin(watch.changed())).collect();
            trigger = tokio::select! {
                _ = async { select_all(changes).await }, if !watches.is_empty() => Trigger::Files,
                Some(()) = peers.next() => Trigger::Peers,
                () = component_base::timer::sleep_until_some(timer) => Trigger::Timer,
            };
            if trigger != Trigger::Timer {
                sleep(SETTLE_DELAY).await;
            }
        }
    }

    /// Returns `None` if the runtime is shutting down.
    async fn scan(&self) -> Option<Scan> {
        let dir = self.dir.clone();
        let files = self.files.clone();
        spawn_blocking(move || directory::scan(&dir, &files)).await.ok()
    }

    async fn sync(&self, scan: Scan, may_prune: bool) -> Report {
        let members: Vec<u64> = self.store.members().iter().map(|member| member.id).collect();
        let report = sync::run(&self.client, &self.inventories, &Owner::directory(), &members, scan, may_prune).await;

        if !report.pruned.is_empty() {
            let message = format!("Deleted objects that are no longer in a manifest: {}", report.pruned.join(", "));
            tracing::info!("{message}");
            self.events.record(self.inventories.reference(), Severity::Normal, "ManifestPruned", message);
        }
        report
    }

    /// Yields when another server's inventory or the set of servers changes.
    fn peer_changes(&self) -> impl Stream<Item = ()> + Send + use<> {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), inventory::NAMESPACE);
        let own = self.inventories.own_name();
        let config = watcher::Config::default().fields(inventory::SELECTOR);
        let reflector = Reflector::new(secrets, config, move |secret| {
            secret.resource_version().filter(|_| secret.name_any() != own)
        });
        let mut versions = BTreeMap::new();
        let inventories = reflector.into_stream().filter_map(move |delta| {
            let before = versions.clone();
            delta.apply_to(&mut versions);
            std::future::ready((versions != before).then_some(()))
        });

        let ids = |members: &[raft::Member]| members.iter().map(|member| member.id).collect::<Vec<_>>();
        let membership = self.store.membership();
        let known = ids(&membership.borrow());
        let members = stream::unfold((membership, known), move |(mut membership, known)| async move {
            let current = ids(&membership.wait_for(|members| ids(members) != known).await.ok()?);
            Some(((), (membership, current)))
        });
        stream::select(inventories, members).ready_chunks(16).map(drop)
    }

    /// Reports the problems of a pass, unless a retry may soon resolve them.
    fn report(&mut self, problems: Vec<Problem>, retries: u32) {
        if retries > 0 && retries.is_multiple_of(RETRIES_PER_REPORT) {
            self.reported.clear();
        }
        if (1..=UNREPORTED_RETRIES).contains(&retries) {
            return;
        }

        for Problem { reason, message } in problems.iter().filter(|problem| !self.reported.contains(problem)) {
            tracing::warn!(reason, "{message}");
            self.events.record(self.inventories.reference(), Severity::Warning, *reason, message.clone());
        }
        self.reported = problems.into_iter().collect();
    }
}
