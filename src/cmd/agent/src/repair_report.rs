//! Copies the host's latest [repairs](fs_utils::repairs) to its Node, so that reading them needs no login.

use std::{io, path::PathBuf, time::Duration};

use component_base::Backoff;
use fs_utils::{repairs, watch::FsWatch};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::json;

/// The annotation of a Node with a JSON array of [`repairs::Repair`], oldest first.
pub const REPAIRS_ANNOTATION: &str = "coracle.dev/repairs";
/// Every node that watches Nodes downloads the annotation.
const REPORTED_MAX: usize = 10;

/// Reports the logs of this process and of the runtime in `runtime_root` whenever they change.
pub async fn run(nodes: Api<Node>, name: String, runtime_root: PathBuf) {
    let dirs = [repairs::directory().unwrap_or_else(|| runtime_root.clone()), runtime_root];
    if let Err(error) = follow(&nodes, &name, &dirs).await {
        tracing::warn!(%error, "failed to watch the repair log; the Node will not show new repairs");
    }
}

async fn follow(nodes: &Api<Node>, name: &str, dirs: &[PathBuf; 2]) -> io::Result<()> {
    let files = FsWatch::new()?;
    let role_dir = files.watch_entries(&dirs[0])?;
    // An external runtime has no such directory.
    let runtime_dir = files.watch_entries(&dirs[1]).or_else(|_| files.watch_entries(&dirs[0]))?;

    let report = async {
        let mut reported = Vec::new();
        loop {
            let all = repairs::read(dirs);
            if all != reported {
                annotate(nodes, name, &all[all.len().saturating_sub(REPORTED_MAX)..]).await;
                reported = all;
            }
            tokio::select! {
                () = role_dir.changed() => {}
                () = runtime_dir.changed() => {}
            }
        }
    };
    tokio::select! {
        () = files.run() => Ok(()),
        never = report => never,
    }
}

/// Retries until the Node exists and a server is reachable.
async fn annotate(nodes: &Api<Node>, name: &str, repairs: &[repairs::Repair]) {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {REPAIRS_ANNOTATION: json!(repairs).to_string()}}}));
    let params = PatchParams::default();
    let on_error = |error| tracing::debug!(%error, "failed to report the host's repairs; retrying");
    let backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
    backoff.retry(|| nodes.patch_metadata(name, &params, &patch), on_error).await;
}
