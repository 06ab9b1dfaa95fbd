//! Requests per second through the built-in ingress, alternating with nginx in front of the same Pods.

use std::{fs, net::SocketAddr, num::NonZeroUsize, path::Path, process::Stdio, thread};

use k8s_openapi::api::{core::v1::Pod, networking::v1::Ingress};
use kube::api::{ListParams, PostParams};
use serde_json::json;
use tokio::process::{Child, Command};

use super::{
    testbed::{NODE_IP, Testbed},
    wrk,
};
use crate::{
    Arguments,
    cluster::{Cluster, from_json},
    error::BenchError,
    load,
    report::Report,
    start::terminate,
};

const APP: &str = "ingress";
const REPLICAS: usize = 2;
const NGINX_PORT: u16 = 8000;
const ROUNDS: usize = 5;
const ROUND_SECONDS: u64 = 5;
const WARM_UP_SECONDS: u64 = 1;

pub async fn measure(arguments: &Arguments, testbed: &Testbed, report: &mut Report) -> Result<(), BenchError> {
    let pods = deploy(arguments, &testbed.cluster).await?;

    let mut nginx = start_nginx(&arguments.nginx, testbed.dir(), &pods)?;
    let rates = compare(testbed, [(NODE_IP, 80).into(), (NODE_IP, NGINX_PORT).into()]).await;
    terminate(&mut nginx).await?;

    let [built_in, baseline] = rates?;
    report.record("requests through the built-in ingress", "1/s", built_in);
    report.record("requests through nginx", "1/s", baseline);
    report.record("ingress / nginx", "", built_in / baseline);
    Ok(())
}

/// Starts the Pods behind an Ingress, and returns their addresses.
async fn deploy(arguments: &Arguments, cluster: &Cluster) -> Result<Vec<String>, BenchError> {
    cluster.deploy(APP, &arguments.image, arguments.port, REPLICAS).await?;
    cluster.expose(APP, arguments.port).await?;
    let backend = json!({"service": {"name": APP, "port": {"number": arguments.port}}});
    let rule = json!({"http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    let ingress = from_json(json!({"metadata": {"name": APP}, "spec": {"rules": [rule]}}))?;
    cluster.api::<Ingress>().create(&PostParams::default(), &ingress).await?;
    cluster.ready(APP, REPLICAS).await?;

    let pods = cluster.api::<Pod>().list(&ListParams::default().labels(&format!("app={APP}"))).await?;
    Ok(pods.into_iter().filter_map(|pod| Some(format!("{}:{}", pod.status?.pod_ip?, arguments.port))).collect())
}

/// Returns the median rate of each target.
async fn compare(testbed: &Testbed, targets: [SocketAddr; 2]) -> Result<[f64; 2], BenchError> {
    for target in targets {
        load::until_ok(target, "/").await?;
        wrk::run(&testbed.client, target, WARM_UP_SECONDS).await?;
    }

    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (target, rates) in targets.into_iter().zip(&mut rates) {
            rates.push(wrk::run(&testbed.client, target, ROUND_SECONDS).await?);
        }
    }
    Ok(rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[ROUNDS / 2]
    }))
}

/// nginx gets one worker per core and the same forwarded headers. It logs nothing, and never closes a busy keep-alive connection.
fn start_nginx(binary: &Path, dir: &Path, pods: &[String]) -> Result<Child, BenchError> {
    let workers = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let servers: String = pods.iter().map(|pod| format!("server {pod}; ")).collect();
    let temp_paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};")).join(" ");
    let config = format!(
        "daemon off; pid nginx.pid; error_log stderr; worker_processes {workers};
        events {{ worker_connections 1024; }}
        http {{
            access_log off; keepalive_requests 1000000000; {temp_paths}
            upstream pods {{ {servers} keepalive 128; keepalive_requests 1000000000; }}
            server {{
                listen {NGINX_PORT} reuseport;
                location / {{
                    proxy_pass http://pods;
                    proxy_http_version 1.1;
                    proxy_set_header Connection '';
                    proxy_set_header Host $http_host;
                    proxy_set_header X-Forwarded-For $remote_addr;
                    proxy_set_header X-Forwarded-Host $http_host;
                    proxy_set_header X-Forwarded-Proto $scheme;
                    proxy_set_header X-Real-IP $remote_addr;
                }}
            }}
        }}"
    );
    let path = dir.join("nginx.conf");
    fs::write(&path, config).map_err(BenchError::file(&path))?;

    let mut command = Command::new(binary);
    command.args(["-e", "stderr", "-p"]).arg(dir).arg("-c").arg(&path).stdin(Stdio::null());
    command.spawn().map_err(BenchError::file(binary))
}
