//! The parts of the report that describe the whole site.

use std::{collections::BTreeMap, process::Stdio, time::Duration};

use api_client::{Delta, Object, ObjectKey, Reflector};
use futures::{StreamExt, stream};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use kube::{Api, ResourceExt, runtime::watcher::Config};
use serde::Deserialize;
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tower::BoxError;

use crate::{Site, abbreviate};

/// A workload is reported only if it is still unready after this time, so that an ordinary rollout causes no traffic.
const SETTLE_DELAY: Duration = Duration::from_secs(5);
/// The first check waits until the site has started.
const DOCTOR_DELAY: Duration = Duration::from_secs(60);
/// Each check writes to the disk, to measure it.
const DOCTOR_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(300);
/// The length of each list in the report.
const ITEMS_MAX: usize = 20;

pub async fn watch_workloads(site: &Site) {
    let mut changes = stream::select_all([
        unready::<Deployment>(site, |it| Some((it.status.as_ref()?.available_replicas, it.spec.as_ref()?.replicas?))),
        unready::<StatefulSet>(site, |it| Some((it.status.as_ref()?.available_replicas, it.spec.as_ref()?.replicas?))),
        unready::<DaemonSet>(site, |it| {
            it.status.as_ref().map(|it| (it.number_available, it.desired_number_scheduled))
        }),
    ]);

    let mut by_kind: BTreeMap<String, BTreeMap<ObjectKey, String>> = BTreeMap::new();
    while let Some((kind, delta)) = changes.next().await {
        if !delta.apply_to(by_kind.entry(kind).or_default()) {
            continue;
        }

        let mut settling = (&mut changes).take_until(Box::pin(sleep(SETTLE_DELAY)));
        while let Some((kind, delta)) = settling.next().await {
            delta.apply_to(by_kind.entry(kind).or_default());
        }
        let unready = by_kind.values().flat_map(BTreeMap::values).take(ITEMS_MAX).cloned().collect();
        site.update_report(|report| report.unready = unready);
    }
}

/// The available and the desired Pods of a workload.
type Counts = (Option<i32>, i32);

fn unready<K: Object>(
    site: &Site,
    counts: fn(&K) -> Option<Counts>,
) -> stream::BoxStream<'static, (String, Delta<String>)> {
    let reflector = Reflector::new(Api::<K>::all(site.client.clone()), Config::default(), move |object| {
        let (available, desired) = counts(&object)?;
        let available = available.unwrap_or(0);
        let name = format!("{} {}/{}", K::kind(&()), object.namespace()?, object.name_any());
        (available < desired).then(|| format!("{name}: {available} of {desired} Pods are available"))
    });
    reflector.into_stream().map(|delta| (K::kind(&()).into_owned(), delta)).boxed()
}

/// It runs in another process, so that the server keeps none of its memory.
pub async fn run_doctor(site: &Site) {
    sleep(DOCTOR_DELAY).await;
    loop {
        let warnings =
            doctor(site).await.unwrap_or_else(|error| vec![format!("failed to run `coracle doctor`: {error}")]);
        site.update_report(|report| report.warnings = warnings);
        sleep(DOCTOR_INTERVAL).await;
    }
}

async fn doctor(site: &Site) -> Result<Vec<String>, BoxError> {
    #[derive(Deserialize)]
    struct Output {
        checks: Vec<Finding>,
    }
    #[derive(Deserialize)]
    struct Finding {
        check: String,
        status: String,
        message: String,
    }

    let mut command = Command::new("/proc/self/exe");
    command.args(&site.config.doctor_arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(DOCTOR_TIMEOUT, command.output()).await??;

    let Output { checks } = serde_json::from_slice(&output.stdout)?;
    // The hub gets the report only once the connection has no problem.
    let checks = checks.into_iter().filter(|finding| finding.check != "hub");
    let problems = checks.filter(|finding| matches!(finding.status.as_str(), "warn" | "fail"));
    Ok(problems.take(ITEMS_MAX).map(|finding| abbreviate(&format!("{}: {}", finding.check, finding.message))).collect())
}
