//! The summary that `coracle up` prints.

use crate::{
    cluster::{Cluster, coracle},
    process::StdoutLines,
};

#[test]
fn up_ends_with_commands_that_work_in_another_directory() {
    // The fixture reserves the port and the CIDRs, and cleans up.
    let mut cluster = Cluster::up();
    cluster.kill();
    let url = cluster.url();
    let mut command = coracle();
    command.args(["up", "--data-dir", ".", "--node-name", "node", "--kubelet-listen", "127.0.0.1:0"]);
    command.args(["--listen", url.trim_start_matches("https://")]).current_dir(cluster.data());

    let lines = StdoutLines::spawn(command);
    let summary: Vec<_> = lines.skip_while(|line| !line.starts_with("Coracle is up")).take(6).collect();

    let kubeconfig = cluster.data().canonicalize().expect("the directory exists").join("admin.kubeconfig");
    assert_eq!(summary[0], format!("Coracle is up at {url}"));
    assert_eq!(summary[3], format!("export KUBECONFIG={}", kubeconfig.display()));
    assert!(summary[4].starts_with("coracle dashboard ") && summary[5].starts_with("coracle new "), "{summary:?}");
}
