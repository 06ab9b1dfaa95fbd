//! `coracle site kubeconfig`.

use cli_base::{
    cluster::{ClusterOptions, invalid},
    output::print_line,
};
use fleet::{Site, protocol::PROXY_PATH};
use kube::{Api, config::Kubeconfig};
use serde_json::json;

use crate::ClientError;

pub async fn print(cluster: &ClusterOptions, site: &str) -> Result<(), ClientError> {
    cluster.reject_site()?;
    match Api::<Site>::all(cluster.client()?).get(site).await {
        // A user may have access to a site without access to its object.
        Err(kube::Error::Api(status)) if status.code == 403 => {}
        result => result.map(drop)?,
    }

    let selected = cluster.select()?;
    let path = &selected.path;
    let hub = Kubeconfig::read_from(path).map_err(|error| invalid(path, error))?;
    let name = selected.name.clone().or(hub.current_context.clone());

    let parts = || {
        let context = hub.contexts.iter().find(|named| Some(&named.name) == name.as_ref())?.context.as_ref()?;
        let mut cluster = hub.clusters.iter().find(|named| named.name == context.cluster)?.cluster.clone()?;
        cluster.server = Some(format!("{}{PROXY_PATH}/{site}", cluster.server?.trim_end_matches('/')));
        // Coracle's extension lists the hub's own URLs.
        cluster.extensions = None;
        Some((cluster, hub.auth_infos.iter().find(|named| Some(&named.name) == context.user.as_ref())?))
    };
    let (cluster, user) = parts().ok_or_else(|| invalid(path, "the context, or its cluster or user, is missing"))?;

    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": site, "cluster": cluster}],
        "users": [user],
        "contexts": [{"name": site, "context": {"cluster": site, "user": user.name}}],
        "current-context": site,
    });
    print_line(yaml::to_string(&kubeconfig).map_err(|error| invalid(path, error))?.trim_end());
    Ok(())
}
