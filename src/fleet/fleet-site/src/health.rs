//! Follows the health of the site's workloads, nodes and store.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use api_client::Reflector;
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, runtime::watcher::Config};
use manifest_file::Manifest;
use rollout::app::health::{Assessment, Health, HealthWatch, Id};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{Site, abbreviate, workloads::namespace};

/// The length of each list in the report.
pub const ITEMS_MAX: usize = 20;
/// A problem is reported once it has lasted this long, so that a Pod's start causes no traffic and halts no rollout.
const SETTLE_DELAY: Duration = Duration::from_secs(5);
/// Each assessment reads all Pods.
const ASSESSMENT_PAUSE: Duration = Duration::from_millis(250);
/// The kinds that are a problem if they are missing. A Job may delete itself.
const LASTING_KINDS: [&str; 5] = ["CronJob", "DaemonSet", "Deployment", "Pod", "StatefulSet"];

#[derive(Default, PartialEq)]
pub struct Snapshot {
    /// The workloads and Pods that no other workload controls. `None` until they have been listed.
    workloads: Option<Vec<Assessment>>,
    /// The problems of the nodes and the store, which concern every channel.
    faults: Vec<String>,
}

/// An object of a version, which may be or control a workload.
pub struct Subject {
    kind: String,
    namespace: String,
    name: String,
}

impl From<&Manifest> for Subject {
    fn from(manifest: &Manifest) -> Self {
        Self { kind: manifest.kind.clone(), namespace: namespace(manifest).to_owned(), name: manifest.name.clone() }
    }
}

impl Snapshot {
    /// Returns the health of a workload, or of the one that a custom resource controls.
    pub fn health_of(&self, subject: &Subject) -> Option<&Health> {
        let is_subject = |id: &Id| id.kind == subject.kind && id.name == subject.name;
        let own = self.workloads.iter().flatten().filter(|workload| workload.namespace == subject.namespace);
        let own =
            own.filter(|workload| is_subject(&workload.id) || workload.controller.as_ref().is_some_and(is_subject));
        own.map(|workload| &workload.health).max_by_key(|health| health.state.is_broken())
    }

    /// Returns the reasons that a version with these objects does not work.
    pub fn problems(&self, subjects: &[Subject]) -> Vec<String> {
        let problem = |subject: &Subject| {
            let Subject { kind, namespace, name } = subject;
            match self.health_of(subject) {
                Some(health) => health.state.is_broken().then(|| format!("{kind} {namespace}/{name} is {health}")),
                None if self.workloads.is_some() && LASTING_KINDS.contains(&kind.as_str()) => {
                    Some(format!("{kind} {namespace}/{name} has been deleted"))
                }
                None => None,
            }
        };
        subjects.iter().filter_map(problem).chain(self.faults.iter().cloned()).collect()
    }

    fn all_problems(&self) -> Vec<String> {
        let broken = self.workloads.iter().flatten().filter(|workload| workload.health.state.is_broken());
        let broken = broken.map(|it| format!("{} {}/{} is {}", it.id.kind, it.namespace, it.id.name, it.health));
        self.faults.iter().cloned().chain(broken).take(ITEMS_MAX).map(|problem| abbreviate(&problem)).collect()
    }
}

pub async fn follow(site: &Site) {
    let report = |unready| site.update_report(|report| report.unready = unready);
    tokio::join!(
        follow_workloads(site),
        follow_faults(site),
        report_problems(site, false, Snapshot::all_problems, report)
    );
}

/// Calls `report` with the `problems` whenever they may have changed. Unless the site `had_problems`, new ones must last first.
pub async fn report_problems(
    site: &Site,
    had_problems: bool,
    problems: impl Fn(&Snapshot) -> Vec<String>,
    mut report: impl FnMut(Vec<String>),
) -> Infallible {
    let mut snapshots = site.health.subscribe();
    let mut due = had_problems.then(Instant::now);
    loop {
        let found = problems(&snapshots.borrow_and_update());
        due = (!found.is_empty()).then(|| due.unwrap_or_else(|| Instant::now() + SETTLE_DELAY));

        let pending = due.filter(|due| *due > Instant::now());
        if pending.is_none() {
            report(found);
        }
        tokio::select! {
            // The sender is in `site`, so there is no error.
            _ = snapshots.changed() => {}
            Some(()) = OptionFuture::from(pending.map(sleep_until)) => {}
        }
    }
}

async fn follow_workloads(site: &Site) {
    let mut watch = HealthWatch::new(&site.client, None);
    loop {
        let mut workloads = watch.next().await;
        workloads.retain(|workload| workload.is_top_level);
        workloads.shrink_to_fit();
        site.health.send_modify(|snapshot| snapshot.workloads = Some(workloads));
        sleep(ASSESSMENT_PAUSE).await;
    }
}

async fn follow_faults(site: &Site) {
    let mut node_changes = Reflector::new(Api::<Node>::all(site.client.clone()), Config::default(), |node| {
        let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
        conditions.any(|it| it.type_ == "Ready" && it.status != "True").then_some(())
    });
    let mut alarms = site.store.keyspace().alarm_changes();
    let mut unready_nodes = BTreeMap::new();
    loop {
        tokio::select! {
            Some(delta) = node_changes.next() => {
                delta.apply_to(&mut unready_nodes);
            }
            Ok(()) = alarms.changed() => {}
        }

        let alarms = alarms.borrow_and_update().clone();
        let alarms = alarms.iter().map(|alarm| format!("the store has the alarm {:?}", alarm.kind));
        let faults = Vec::from_iter(alarms.chain(unready_nodes.keys().map(|node| format!("node {node} is NotReady"))));
        site.health.send_if_modified(|snapshot| std::mem::replace(&mut snapshot.faults, faults.clone()) != faults);
    }
}
