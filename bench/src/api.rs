//! `bench api`: creates, gets and lists of ConfigMaps with a service account's token, alternating with kube-apiserver.
//!
//! wrk sends JSON over TLS and HTTP/1.1, with an ES256 service account token that a Role authorizes. Gets cycle through
//! 1,000 ConfigMaps. Creates add ConfigMaps with new names and a 100-byte value. Coracle runs as a whole single-node
//! cluster. The list and the sequential creates use the admin's credentials.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE, core_path, group_path},
    error::BenchError,
    peers::Kubernetes,
    report::{Better, Report, progress},
    wrk::{self, Target},
};

/// The number of objects that are read.
const OBJECTS: usize = 1000;
const SEQUENTIAL_CREATES: usize = 200;
const LISTS: usize = 20;

/// Gets the objects in turn. The requests are formatted once, since wrk shares the CPUs with the server.
const GETS: &str = r#"
local requests, sent = {}, 0
function init()
  for n = 0, objects - 1 do requests[n] = wrk.format("GET", wrk.path .. "/object-" .. n) end
end
function request()
  sent = sent + 1
  return requests[sent % objects]
end
"#;

/// Creates objects whose names have the round and a counter.
const CREATES: &str = r#"
local head, tail, sent = nil, nil, 100000000
function init(args)
  local object = body:gsub("NAME", "load-" .. args[1] .. "-#########")
  head, tail = wrk.format("POST", nil, nil, object):match("(.*)#########(.*)")
end
function request()
  sent = sent + 1
  return head .. sent .. tail
end
"#;

/// An API server under test.
struct Server<'a> {
    name: String,
    cluster: &'a Cluster,
    token: String,
}

/// An existing cluster is measured alone, since it may be on other hardware than the peer.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let peer = if arguments.use_existing_cluster { None } else { Some(Kubernetes::start(arguments).await?) };
    let mut servers = vec![Server::prepare("Coracle".to_owned(), cluster).await?];
    if let Some(peer) = &peer {
        servers.push(Server::prepare(format!("kube-apiserver {}", peer.version), &peer.cluster).await?);
    }

    for Server { name, cluster, .. } in &servers {
        let list = async |_| cluster.get(&core_path("configmaps")).await;
        report.record_latencies(format!("API list of {OBJECTS} objects, {name}"), &time_each(LISTS, list).await?);
        let create =
            async |number| cluster.create(&core_path("configmaps"), &config_map(&format!("single-{number}"))).await;
        report.record_latencies(
            format!("API create, one at a time, {name}"),
            &time_each(SEQUENTIAL_CREATES, create).await?,
        );
    }

    let dir = arguments.temp_dir()?;
    for (what, script) in [("gets", GETS), ("creates", CREATES)] {
        progress(&format!("api: {what}"));
        let targets = servers.iter().map(|server| server.target(dir.path(), script)).collect::<Result<Vec<_>, _>>()?;
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

        for (server, throughput) in servers.iter().zip(&results) {
            throughput.record(report, &format!("API {what}, {}", server.name));
        }
        if let [coracle, peer] = results[..] {
            report.record_ratio(
                format!("API {what}, Coracle / kube-apiserver"),
                Better::Higher,
                coracle.per_second / peer.per_second,
            );
        }
    }
    Ok(())
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"key": "value".repeat(20)}})
}

async fn time_each(
    count: usize,
    request: impl AsyncFn(usize) -> Result<String, BenchError>,
) -> Result<Vec<Duration>, BenchError> {
    let mut times = Vec::new();
    for number in 0..count {
        let started = Instant::now();
        request(number).await?;
        times.push(started.elapsed());
    }
    Ok(times)
}

impl<'a> Server<'a> {
    /// Lets the default ServiceAccount get and create ConfigMaps, requests its token, and creates the objects to read.
    async fn prepare(name: String, cluster: &'a Cluster) -> Result<Self, BenchError> {
        let rbac = "rbac.authorization.k8s.io";
        let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "create"]});
        let role = json!({"metadata": {"name": "load"}, "rules": [rule]});
        cluster.create(&group_path(&format!("{rbac}/v1"), "roles"), &role).await?;
        let binding = json!({
            "metadata": {"name": "load"},
            "roleRef": {"apiGroup": rbac, "kind": "Role", "name": "load"},
            "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": NAMESPACE}],
        });
        cluster.create(&group_path(&format!("{rbac}/v1"), "rolebindings"), &binding).await?;

        let response = cluster.create(&core_path("serviceaccounts/default/token"), &json!({"spec": {}})).await?;
        let token = serde_json::from_value(serde_json::from_str::<Value>(&response)?["status"]["token"].take())?;

        let create = async |number| {
            cluster.create(&core_path("configmaps"), &config_map(&format!("object-{number}"))).await.map(drop)
        };
        stream::iter(0..OBJECTS).map(create).buffer_unordered(16).try_collect::<()>().await?;
        Ok(Self { name, cluster, token })
    }

    fn target(&self, dir: &Path, script: &str) -> Result<Target<'a>, BenchError> {
        let path = dir.join(format!("{}.lua", self.name));
        // A JSON string of ASCII characters is also a Lua string.
        let prelude = format!(
            "wrk.headers['Authorization'] = {}\nwrk.headers['Content-Type'] = 'application/json'\nlocal objects, body = {OBJECTS}, {}\n",
            json!(format!("Bearer {}", self.token)),
            json!(config_map("NAME").to_string()),
        );
        fs::write(&path, prelude + script).map_err(BenchError::file(&path))?;

        let url =
            format!("{}{}", self.cluster.config.cluster_url.to_string().trim_end_matches('/'), core_path("configmaps"));
        Ok(Target { script: Some(path), ..Target::new(url, &self.cluster.processes) })
    }
}
