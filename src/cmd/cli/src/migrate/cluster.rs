//! Reads the objects of a running cluster, with discovery and LIST requests only.

use apimachinery::json::{array_at, str_field};
use kube::{
    Api, Client, Discovery,
    api::{ApiResource, DynamicObject, ListParams},
    discovery::verbs,
};
use serde_json::json;

use super::{
    MigrateError,
    report::{Findings, Severity, Subject},
    routes::{GATEWAY_GROUP, TRAEFIK_GROUP, TRAEFIK_V2_GROUP},
    site::{Object, Site},
};

const PAGE_SIZE: u32 = 250;

/// The API groups that the checks read, each with its kinds. An empty list stands for all kinds.
const KINDS: &[(&str, &[&str])] = &[
    ("", &["ConfigMap", "Namespace", "PersistentVolume", "PersistentVolumeClaim", "Pod", "Secret", "Service"]),
    ("apps", &["DaemonSet", "Deployment", "StatefulSet"]),
    ("batch", &["CronJob", "Job"]),
    ("networking.k8s.io", &["Ingress", "IngressClass", "NetworkPolicy"]),
    ("node.k8s.io", &[]),
    ("storage.k8s.io", &["StorageClass"]),
    ("helm.cattle.io", &[]),
    ("upgrade.cattle.io", &[]),
    ("metallb.io", &["IPAddressPool"]),
    ("bitnami.com", &["SealedSecret"]),
    ("kustomize.toolkit.fluxcd.io", &["Kustomization"]),
    ("gateway.envoyproxy.io", &[]),
    (GATEWAY_GROUP, &[]),
    (TRAEFIK_GROUP, &[]),
    (TRAEFIK_V2_GROUP, &[]),
];

/// The manifests that k3s packages. Coracle has their features built in.
const PACKAGED_ADDONS: [&str; 8] = [
    "ccm",
    "coredns",
    "local-storage",
    "metrics-server-deployment",
    "metrics-server-service",
    "rolebindings",
    "runtimes",
    "traefik",
];
/// The owners whose Pods and Jobs are checked through the owner's template, or are not moved.
const TEMPLATE_OWNERS: [&str; 6] = ["CronJob", "DaemonSet", "HelmChart", "Job", "ReplicaSet", "StatefulSet"];

/// A kind that cannot be listed becomes a finding.
pub async fn read(client: &Client, findings: &mut Findings) -> Result<Site, MigrateError> {
    let policies = ingress_controller::access_policy_kinds();
    let groups = KINDS.iter().map(|(group, _)| *group).chain(policies.iter().map(|(group, _)| *group));
    let groups: Vec<&str> = groups.collect();
    let discovery = Discovery::new(client.clone()).filter(&groups).run().await;
    let discovery = discovery.map_err(|error| MigrateError::Cluster(Box::new(error)))?;

    let is_read = |resource: &ApiResource| {
        let kind = resource.kind.as_str();
        KINDS.iter().any(|(group, kinds)| resource.group == *group && (kinds.is_empty() || kinds.contains(&kind)))
            || policies.iter().any(|(group, policy)| resource.group == *group && kind == *policy)
    };
    let resources: Vec<_> = discovery.groups().flat_map(|group| group.resources_by_stability()).collect();

    let mut site = Site { is_cluster: true, ..Site::default() };
    for (resource, capabilities) in resources {
        if is_read(&resource)
            && capabilities.supports_operation(verbs::LIST)
            && let Err(error) = list(client, &resource, &mut site).await
        {
            let subject = Subject::all(&resource.kind);
            let message = format!("failed to list them, so other findings may be wrong: {error}");
            findings.add(Severity::Warning, &subject, "Unreadable", message, "use an administrator's kubeconfig");
        }
    }
    Ok(site)
}

async fn list(client: &Client, resource: &ApiResource, site: &mut Site) -> kube::Result<()> {
    let api = Api::<DynamicObject>::all_with(client.clone(), resource);
    let mut params = ListParams::default().limit(PAGE_SIZE);
    if resource.kind == "Secret" {
        params = params.fields("type!=helm.sh/release.v1");
    }

    loop {
        let page = api.list(&params).await?;
        for mut item in page.items {
            item.metadata.managed_fields = None;
            // The items of a built-in kind's list have no type.
            let mut value = json!(item);
            value["apiVersion"] = resource.api_version.as_str().into();
            value["kind"] = resource.kind.as_str().into();
            site.objects.extend(Some(Object::new(value, String::new())).filter(is_moved));
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Excludes k3s's own objects, and those that controllers create from templates.
pub fn is_moved(object: &Object) -> bool {
    let is_packaged = PACKAGED_ADDONS.contains(&object.annotation("objectset.rio.cattle.io/owner-name"))
        && object.annotation("objectset.rio.cattle.io/owner-gvk").starts_with("k3s.cattle.io/");
    let is_service_lb = object.id.kind == "DaemonSet" && object.has_metadata_key("svccontroller.k3s.cattle.io/svcname");
    let mut owners = array_at(&object.value, "/metadata/ownerReferences").iter();
    let is_derived =
        object.pod_template().is_some() && owners.any(|owner| TEMPLATE_OWNERS.contains(&str_field(owner, "kind")));
    !is_packaged && !is_service_lb && !is_derived
}
