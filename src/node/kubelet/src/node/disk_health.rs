//! Detects that the node's disk no longer accepts writes.
//!
//! The Node reports that as [`CONDITION`], and the node lifecycle controller adds the taint. Mount flags do not reveal
//! it, because a filesystem that has aborted after an error can stay `rw`. The periodic check opens a file for writing,
//! which such a filesystem rejects and which does not touch the device. Data is written only after a Pod has failed to
//! start, and to see whether a fault has ended.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use component_base::blocking;
use component_helpers::taints::tolerates;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kubelet_base::pod::PodExt;
use rustix::io::Errno;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use crate::{context::Context, pods::Pods};

/// The Node condition, named as in node-problem-detector.
pub const CONDITION: &str = "ReadonlyFilesystem";
/// The reason of the true condition. It differs from node-problem-detector's, so the kubelet never clears that one.
pub const REASON: &str = "KubeletCannotWrite";
const TAINT: &str = "coracle.dev/readonly-filesystem";
const PROBE_FILE: &str = "write-probe";
/// The kernel has no unprivileged notification of filesystem errors.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the filesystem that holds the kubelet's root directory.
#[derive(Default)]
pub struct DiskHealth {
    fault: watch::Sender<Option<String>>,
    is_tainted: AtomicBool,
    suspected: Notify,
    taint_changed: Notify,
}

impl DiskHealth {
    /// Returns the error with which writes fail, if they do.
    pub fn fault(&self) -> Option<String> {
        self.fault.borrow().clone()
    }

    /// Returns a channel that changes with [`Self::fault`].
    pub fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.fault.subscribe()
    }

    /// Waits until writes fail, and returns the error.
    pub async fn wait_for_fault(&self) -> String {
        let mut changes = self.subscribe();
        loop {
            if let Some(fault) = self.fault() {
                return fault;
            }
            // `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// Requests a check that writes to the device.
    pub fn suspect(&self) {
        self.suspected.notify_one();
    }

    /// Records whether the Node has the taint.
    pub fn observe_node(&self, node: &Node) {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let is_tainted = taints.any(|taint| taint.key == TAINT);
        if self.is_tainted.swap(is_tainted, Ordering::Relaxed) != is_tainted {
            self.taint_changed.notify_one();
        }
    }

    /// Returns the fault if the scheduler would keep a replacement for `pod` off this node.
    pub fn fault_that_repels(&self, pod: &Pod) -> Option<String> {
        let fault = self.fault().filter(|_| self.is_tainted.load(Ordering::Relaxed))?;
        let taint = Taint { key: TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        let tolerations = pod.pod_spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
        (!tolerations.iter().any(|toleration| tolerates(toleration, &taint))).then_some(fault)
    }

    /// Checks the disk until the task is cancelled, and wakes the Pod workers after a change.
    pub async fn follow(context: Arc<Context>, pods: Pods) {
        let disk = &context.disk_health;
        tokio::join!(disk.follow_taint(&pods), disk.follow_disk(&context.config.root_dir, &pods));
    }

    async fn follow_taint(&self, pods: &Pods) {
        loop {
            self.taint_changed.notified().await;
            pods.wake_all();
        }
    }

    async fn follow_disk(&self, root: &Path, pods: &Pods) {
        loop {
            let is_suspected = timeout(CHECK_INTERVAL, self.suspected.notified()).await.is_ok();
            let previous = self.fault();
            let writes = is_suspected || previous.is_some();
            let path = root.join(PROBE_FILE);
            let error = blocking::run(move || probe(&path, writes)).await.err().filter(is_disk_fault);

            let fault = error.map(|error| format!("failed to write to {}: {error}", root.display()));
            if fault != previous {
                match &fault {
                    Some(fault) => tracing::error!("{fault}; the node cannot start Pods"),
                    None => tracing::warn!("the node's disk accepts writes again"),
                }
                self.fault.send_replace(fault);
                pods.wake_all();
            }
        }
    }
}

fn probe(path: &Path, writes: bool) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    if writes {
        file.write_all(b"\n")?;
        file.sync_all()?;
    }
    Ok(())
}

/// A full disk causes `DiskPressure` instead. ext4 and XFS report corrupt metadata as `EUCLEAN` or `EBADMSG`.
fn is_disk_fault(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::ROFS | Errno::IO | Errno::UCLEAN | Errno::BADMSG))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn periodic_probe_does_not_modify_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PROBE_FILE);
        probe(&path, true).unwrap();
        File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        probe(&path, false).unwrap();

        assert_eq!(path.metadata().unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
    }

    #[test]
    fn fault_repels_a_pod_only_with_a_taint_that_it_does_not_tolerate() {
        let disk = DiskHealth::default();
        let tolerant = json!({"spec": {"containers": [], "tolerations": [{"operator": "Exists"}]}});
        disk.fault.send_replace(Some("EROFS".to_owned()));
        assert_eq!(disk.fault_that_repels(&Pod::default()), None);

        disk.observe_node(&from_value(json!({"spec": {"taints": [{"key": TAINT, "effect": "NoSchedule"}]}})).unwrap());

        assert_eq!(disk.fault_that_repels(&Pod::default()).as_deref(), Some("EROFS"));
        assert_eq!(disk.fault_that_repels(&from_value(tolerant).unwrap()), None);
    }
}
