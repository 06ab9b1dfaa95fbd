use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::pod::observed_pod::{ContainerId, Phase, tests::container};

/// A host whose `log` directory stands for `/var/log`.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    /// Starts the kubelet `node`, with its logs in `dir` or in its data directory.
    fn start(&self, node: &str, dir: Option<&str>) -> Arc<PodLogs> {
        fs::create_dir_all(self.path(node).join("pods")).expect("a root directory");
        let dir = dir.map(|dir| prepare(&self.path(dir)).expect("a log directory"));
        let creates_links = dir.is_some();
        Arc::new(PodLogs::new(&self.path(node), dir, self.path("log/containers"), creates_links).expect("a journal"))
    }

    fn list(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).expect("a directory").flatten();
        let names: BTreeSet<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.into_iter().collect()
    }
}

fn pod(uid: &str) -> Pod {
    serde_json::from_value(json!({"metadata": {"namespace": "team", "name": "web", "uid": uid}})).expect("a pod")
}

/// Starts a container that has a log.
fn run(logs: &PodLogs, uid: &str) -> ObservedContainer {
    let log_path = logs.claim(&pod(uid)).join("app/0.log");
    cri::log::create(&log_path).expect("a log");
    let running =
        ObservedContainer { id: ContainerId(format!("id{uid}")), log_path, ..container("app", "s", 0, Phase::Running) };
    logs.link(&running);
    running
}

#[tokio::test]
async fn restarted_node_removes_only_its_own_logs() {
    let host = Host::new();
    run(&host.start("one", Some("log/pods")), "1");
    run(&host.start("other", Some("log/pods")), "2");
    assert_eq!(host.list("log/containers"), ["web_team_app-id1.log", "web_team_app-id2.log"]);

    // The directory has changed meanwhile.
    let restarted = host.start("one", Some("elsewhere"));
    restarted.remove(restarted.claimed().expect("a journal")).await;
    assert_eq!(host.list("log/pods"), ["team_web_2"]);
    assert_eq!(host.list("log/containers"), ["web_team_app-id2.log"]);
    assert_eq!(restarted.claimed().expect("a journal"), [""; 0]);
}

#[test]
fn container_without_a_log_gets_no_link() {
    let host = Host::new();
    let logs = host.start("node", Some("log/pods"));
    let log_path = logs.claim(&pod("1")).join("app/0.log");
    logs.adopt(&[ObservedContainer { log_path, ..container("app", "s", 0, Phase::Running) }]);
    assert_eq!((host.list("log"), host.list("log/pods")), (vec!["pods".to_owned()], vec![]));
}

#[test]
fn setting_is_a_keyword_or_an_absolute_path() {
    assert_eq!("data-dir".parse(), Ok(PodLogsDir::DataDir));
    assert_eq!("/data//logs/".parse(), Ok(PodLogsDir::Path("/data/logs".into())));
    assert!(["", "logs", "/a\nb"].iter().all(|text| text.parse::<PodLogsDir>().is_err()));
}
