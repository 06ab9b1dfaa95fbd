//! Requests per second through the built-in ingress, alternating with nginx in front of the same static backend.

use std::fs;

use nemesis::machines::namespaces::Network;
use serde_json::json;
use tokio::net::TcpStream;

use crate::{
    Arguments,
    cluster::{Cluster, core_path, group_path},
    command::terminate,
    deadline::poll,
    error::BenchError,
    load, peers,
    processes::Processes,
    report::{Better, Report},
    testbed::NODE_IP,
    wrk::{self, Target, Throughput},
};

const APP: &str = "ingress";
const BACKEND_PORT: u16 = 8001;
const NGINX_PORT: u16 = 8000;
const NGINX_TLS_PORT: u16 = 8443;
const ROUNDS: usize = 5;
const ROUND_SECONDS: u64 = 5;
const CONNECTIONS: u32 = 64;

/// The requests come from the namespace `outside`.
pub async fn measure(
    arguments: &Arguments,
    cluster: &Cluster,
    outside: &Network,
    report: &mut Report,
) -> Result<(), BenchError> {
    let failed = |error| BenchError::Other(format!("failed to create a certificate: {error}"));
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = rcgen::CertificateParams::new([NODE_IP.to_string()]).and_then(|params| params.self_signed(&key));
    let chain = certificate.map_err(failed)?.pem();
    let key = key.serialize_pem();
    let secret = json!({"metadata": {"name": APP}, "type": "kubernetes.io/tls", "stringData": {"tls.crt": chain, "tls.key": key}});
    cluster.create(&core_path("secrets"), &secret).await?;
    create_ingress(cluster).await?;

    let backend_dir = arguments.temp_dir()?;
    let backend_config = format!("server {{ listen {BACKEND_PORT} reuseport; return 200 'Hello'; }}");
    let dir = arguments.temp_dir()?;
    let pem = dir.path().join("tls.pem");
    fs::write(&pem, chain + &key).map_err(BenchError::file(&pem))?;

    let mut backend = peers::nginx::start(&arguments.nginx, backend_dir.path(), &backend_config)?;
    let results = async {
        let mut nginx = peers::nginx::start(&arguments.nginx, dir.path(), &nginx_config())?;
        let results = compare(cluster, &Processes::Trees(nginx.id().into_iter().collect()), outside).await;
        terminate(&mut nginx).await.and(results)
    };
    let results = results.await;
    terminate(&mut backend).await?;

    for (pair, suffix) in results?.chunks(2).zip(["", ", TLS"]) {
        let built_in = pair[0];
        let baseline = pair[1];
        built_in.record(report, &format!("requests through the built-in ingress{suffix}"));
        baseline.record(report, &format!("requests through nginx{suffix}"));
        let name = format!("ingress / nginx, static backend{suffix}");
        report.record_ratio(format!("{name}: CPU"), Better::Lower, built_in.cpu_per_request / baseline.cpu_per_request);
        report.record_ratio(name, Better::Higher, built_in.per_second / baseline.per_second);
    }
    Ok(())
}

/// Creates an Ingress for a Service whose only endpoint is the backend.
async fn create_ingress(cluster: &Cluster) -> Result<(), BenchError> {
    let ports = json!([{"port": BACKEND_PORT}]);
    cluster.create(&core_path("services"), &json!({"metadata": {"name": APP}, "spec": {"ports": ports}})).await?;
    let slice = json!({
        "metadata": {"name": APP, "labels": {"kubernetes.io/service-name": APP}},
        "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": [NODE_IP]}],
    });
    cluster.create(&group_path("discovery.k8s.io/v1", "endpointslices"), &slice).await?;

    let backend = json!({"service": {"name": APP, "port": {"number": BACKEND_PORT}}});
    let rule = json!({"http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    let ingress = json!({"metadata": {"name": APP}, "spec": {"rules": [rule], "tls": [{"secretName": APP}]}});
    cluster.create(&group_path("networking.k8s.io/v1", "ingresses"), &ingress).await.map(drop)
}

/// Returns the results of the ingress and nginx, first without TLS.
async fn compare(cluster: &Cluster, nginx: &Processes, outside: &Network) -> Result<Vec<Throughput>, BenchError> {
    for port in [80, NGINX_PORT] {
        load::until_ok((NODE_IP, port).into(), "/").await?;
    }
    poll("the ingress's TLS port", async || Ok(TcpStream::connect((NODE_IP, 443)).await.ok())).await?;

    let built_in = &cluster.processes;
    let proxies = [
        ("http", 80, built_in),
        ("http", NGINX_PORT, nginx),
        ("https", 443, built_in),
        ("https", NGINX_TLS_PORT, nginx),
    ];
    let targets = proxies.map(|(scheme, port, processes)| Target {
        connections: CONNECTIONS,
        client_network: Some(outside),
        ..Target::new(format!("{scheme}://{NODE_IP}:{port}/"), processes)
    });
    wrk::compare(&targets, ROUNDS, ROUND_SECONDS).await
}

/// nginx adds the same headers as the ingress.
fn nginx_config() -> String {
    format!(
        "upstream backend {{ server {NODE_IP}:{BACKEND_PORT}; keepalive 128; keepalive_requests 1000000000; }}
        server {{
            listen {NGINX_PORT} reuseport;
            listen {NGINX_TLS_PORT} ssl reuseport;
            ssl_protocols TLSv1.3; ssl_certificate tls.pem; ssl_certificate_key tls.pem;
            location / {{
                proxy_pass http://backend;
                proxy_http_version 1.1;
                proxy_set_header Connection '';
                proxy_set_header Host $http_host;
                proxy_set_header X-Forwarded-For $remote_addr;
                proxy_set_header X-Forwarded-Host $http_host;
                proxy_set_header X-Forwarded-Port $server_port;
                proxy_set_header X-Forwarded-Proto $scheme;
                proxy_set_header X-Real-IP $remote_addr;
                proxy_set_header X-Request-ID $request_id;
                proxy_set_header Via '1.1 nginx';
            }}
        }}"
    )
}
