//! The Service `kube-system/kube-dns`, in which charts and operators look up the IP of the cluster DNS.
//!
//! It has no endpoints, because every node answers its own Pods' queries. It also keeps other Services from taking the IP.

use std::net::IpAddr;

use apiserver::ApiServer;
use k8s_openapi::api::core::v1::Service;
use kube::{Api, api::PostParams};
use serde_json::json;

use crate::loopback_client;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-dns";

/// Creates the Service. An existing one, such as that of a CoreDNS that the user installed, is left as it is.
pub async fn ensure(api: &ApiServer, dns_ip: IpAddr) -> kube::Result<()> {
    let services = Api::<Service>::namespaced(loopback_client(api), NAMESPACE);
    if services.get_opt(NAME).await?.is_some() {
        return Ok(());
    }

    let service = json!({
        "metadata": {"name": NAME, "labels": {"k8s-app": NAME}},
        "spec": {
            "clusterIP": dns_ip,
            "ports": [{"name": "dns", "protocol": "UDP", "port": 53}, {"name": "dns-tcp", "protocol": "TCP", "port": 53}],
        },
    });
    let service = serde_json::from_value(service).map_err(kube::Error::SerdeError)?;
    match services.create(&PostParams::default(), &service).await {
        // Retrying would not help: the user has created the Service meanwhile, or another one has the IP.
        Err(kube::Error::Api(status)) if matches!(status.code, 409 | 422) => {
            tracing::warn!(error = status.message, "failed to create Service {NAMESPACE}/{NAME}");
            Ok(())
        }
        result => result.map(drop),
    }
}
