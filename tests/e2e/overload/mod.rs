//! Servers and apps under load: flow control, the limits on requests and connections, and the metrics that show them.

mod connections;
mod extremes;
mod flow_control;
mod https;
mod metrics;
mod pod_port;
mod stored_objects;

use crate::cluster::Cluster;

/// Creates a ServiceAccount that may do anything, and returns its token. Unlike the administrator, it is subject to flow control.
fn token(cluster: &Cluster, name: &str) -> String {
    let account = format!("--serviceaccount=default:{name}");
    cluster.kubectl(&["create", "serviceaccount", name]);
    cluster.kubectl(&["create", "clusterrolebinding", name, "--clusterrole=cluster-admin", &account]);
    cluster.kubectl(&["create", "token", name]).trim().to_owned()
}

/// Sums the samples of the metric `name` that have all `labels`, each written as `key="value"`.
fn sample(metrics: &str, name: &str, labels: &[&str]) -> f64 {
    let series = metrics.lines().filter_map(|line| line.strip_prefix(name)).filter(|rest| rest.starts_with(['{', ' ']));
    let series = series.filter(|rest| labels.iter().all(|label| rest.contains(label)));
    series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

fn server_metrics(cluster: &Cluster) -> String {
    cluster.kubectl(&["get", "--raw", "/metrics"])
}
