//! `bench crds`: the memory of a server with hundreds of large CRDs, and after their deletion.
//!
//! It applies 408 generated CRDs, or any `--crd-manifest`, twice.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::{Map, Value, json};
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::Cluster,
    command,
    deadline::with_deadline,
    error::BenchError,
    report::{Report, progress},
    testbed::{Role, with_testbed},
};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The size of Crossplane's GCP provider: 408 CRDs in 14 MB of JSON.
const GENERATED_CRDS: usize = 408;
const GENERATED_GROUPS: usize = 80;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    with_testbed(arguments, async |testbed| {
        testbed.run(Role::Server, &[], async |cluster: &Cluster| measure_on(arguments, cluster, report).await).await
    })
}

async fn measure_on(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let manifest = arguments.crd_manifest.clone().unwrap_or_else(|| dir.path().join("crds.json"));
    if arguments.crd_manifest.is_none() {
        let crds: String = (0..GENERATED_CRDS).map(|number| format!("{}\n", generate(number))).collect();
        fs::write(&manifest, crds).map_err(BenchError::file(&manifest))?;
    }

    let kubeconfig = cluster.kubeconfig.clone().unwrap_or_default();
    let kubectl = async |verb: &[&str]| {
        let mut kubectl = Command::new(&arguments.kubectl);
        kubectl.arg("--kubeconfig").arg(&kubeconfig).arg("--cache-dir").arg(dir.path());
        command::output(kubectl.args(verb).arg("--filename").arg(&manifest)).await
    };
    let memory_mb = async || cluster.processes.settled_usage(arguments).await.memory / 1e6;
    let before = memory_mb().await;

    progress("crds: applying the manifest twice");
    let started = Instant::now();
    let cpu = cluster.processes.cpu();
    for _ in 0..2 {
        kubectl(&["apply", "--server-side"]).await?;
    }
    let seconds = started.elapsed().as_secs_f64();
    let applied = memory_mb().await;
    let cpu = cluster.processes.cpu() - cpu;

    let count = cluster.count(CRDS).await?;
    let name = |what: &str| format!("{count} CRDs: {what}");
    report.record(name("time to apply twice"), "s", seconds);
    report.record(name("server CPU to apply twice"), "s", cpu);
    report.record(name("memory before (PSS)"), "MB", before);
    report.record(name("memory when applied (PSS)"), "MB", applied);

    let started = Instant::now();
    cluster.get("/openapi/v2").await?;
    report.record(name("time to get /openapi/v2"), "s", started.elapsed().as_secs_f64());

    kubectl(&["delete", "--wait=false"]).await?;
    let deleted = async {
        while cluster.count(CRDS).await? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    with_deadline("the deletion of the CRDs", deleted).await?;
    report.record(name("memory after deletion (PSS)"), "MB", memory_mb().await);
    Ok(())
}

/// Returns a CRD like a cloud provider's: nested objects with long descriptions, and a validation rule.
fn generate(number: usize) -> Value {
    let object = |count: usize, property: &Value| {
        let properties: Map<_, _> = (0..count).map(|index| (format!("setting{index}"), property.clone())).collect();
        json!({"type": "object", "properties": properties})
    };
    let string = json!({"type": "string", "description": format!("A setting of resource {number}. ").repeat(5)});
    let settings = object(8, &object(7, &string));
    let spec = json!({"type": "object", "properties": {"desired": settings, "initial": settings},
        "x-kubernetes-validations": [{"rule": "has(self.desired.setting0) || has(self.initial.setting0)"}]});

    let group = format!("service{}.bench.test", number % GENERATED_GROUPS);
    let plural = format!("things{number}");
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Cluster", "names": {"plural": plural, "kind": format!("Thing{number}")},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": settings}}}}]}})
}
