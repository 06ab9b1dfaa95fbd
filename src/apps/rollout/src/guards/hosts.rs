//! Finds another Ingress that serves one of an app's host names.

use std::time::Duration;

use api_client::Reflector;
use futures::StreamExt;
use k8s_openapi::api::{
    core::v1::Event,
    networking::v1::{Ingress, IngressRule, IngressSpec},
};
use kube::{
    Api, ResourceExt,
    api::{ListParams, ObjectMeta, PostParams},
    runtime::watcher::Config,
};
use tokio::time::sleep;

use super::removals::Snapshot;
use crate::{AppClient, Error, ingress::Served, objects::delete_object};

const SHARE_ANNOTATION: &str = "coracle.dev/share-hosts-with";
/// The reason of the controller's Event for a host that belongs to another namespace.
const CONFLICT_REASON: &str = "HostnameConflict";
/// Without any verdict, no node serves Ingresses, which the rollout reports.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(20);

/// Fails if the app would not get the requests for one of `hosts`, or would take them from another app.
pub async fn check(app: &AppClient, hosts: &[String]) -> Result<(), Error> {
    check_without(app, hosts, &Snapshot::default()).await
}

/// Like [`check`], for the hosts whose path `/` the app's Ingress in `after` has. The other Ingresses of `before` give up theirs.
pub async fn check_change(app: &AppClient, before: &Snapshot, after: &Snapshot) -> Result<(), Error> {
    let ingress = after.find::<Ingress>("Ingress", &app.namespace, &app.name);
    let rules = ingress.and_then(|ingress| ingress.spec?.rules).unwrap_or_default();
    let hosts = Vec::from_iter(rules.into_iter().filter(has_root).filter_map(|rule| rule.host));
    check_without(app, &hosts, before).await
}

async fn check_without(app: &AppClient, hosts: &[String], replaced: &Snapshot) -> Result<(), Error> {
    if hosts.is_empty() {
        return Ok(());
    }

    let all = ListParams::default();
    let (mut ingresses, is_complete) = match Api::<Ingress>::all(app.client.clone()).list(&all).await {
        Err(kube::Error::Api(status)) if status.code == 403 => (app.api().list(&all).await?, false),
        result => (result?, true),
    };
    ingresses.items.retain(|ingress| {
        let namespace = ingress.namespace().unwrap_or_default();
        let name = ingress.name_any();
        (namespace == app.namespace && name == app.name)
            || replaced.find::<Ingress>("Ingress", &namespace, &name).is_none()
    });

    for host in hosts {
        if let Some(other) = find_owner(&ingresses.items, &app.namespace, &app.name, host) {
            let owner = format!("{} in namespace {}", other.name_any(), other.namespace().unwrap_or_default());
            return Err(Error::HostInUse { host: host.clone(), owner });
        }

        let is_new = !ingresses.iter().any(|ingress| claims(ingress, &app.namespace, host));
        if is_new && !is_complete && is_in_other_namespace(app, host).await? {
            return Err(Error::HostInUse { host: host.clone(), owner: "another namespace".to_owned() });
        }
    }
    Ok(())
}

/// Gets the controller's verdict on a temporary Ingress without routes, for a user who cannot see other namespaces.
async fn is_in_other_namespace(app: &AppClient, host: &str) -> kube::Result<bool> {
    let api = app.api::<Ingress>();
    let metadata = ObjectMeta { generate_name: Some("coracle-host-check-".to_owned()), ..ObjectMeta::default() };
    let rules = Some(vec![IngressRule { host: Some(host.to_owned()), http: None }]);
    let ingress = Ingress { metadata, spec: Some(IngressSpec { rules, ..IngressSpec::default() }), status: None };
    let ingress = api.create(&PostParams::default(), &ingress).await?;

    let name = ingress.name_any();
    let by_name = Config::default().fields(&format!("metadata.name={name}"));
    let mut statuses = Reflector::new(api.clone(), by_name, |ingress| Served::of(&ingress)).into_applied();
    let events = app.api::<Event>();
    let by_object = Config::default().fields(&format!("involvedObject.name={name},reason={CONFLICT_REASON}"));
    let mut conflicts = Reflector::objects(events, by_object).into_applied();
    let has_conflict = tokio::select! {
        _ = statuses.next() => false,
        _ = conflicts.next() => true,
        () = sleep(VERDICT_TIMEOUT) => false,
    };

    delete_object(&api, &ingress).await?;
    Ok(has_conflict)
}

fn find_owner<'a>(ingresses: &'a [Ingress], namespace: &str, name: &str, host: &str) -> Option<&'a Ingress> {
    let is_own =
        |ingress: &Ingress| ingress.name_any() == name && ingress.metadata.namespace.as_deref() == Some(namespace);
    // As in the controller, the oldest claim wins.
    let claims = ingresses.iter().filter(|ingress| claims(ingress, namespace, host));
    let oldest = claims.min_by_key(|ingress| (ingress.creation_timestamp(), ingress.namespace(), ingress.name_any()));
    oldest.filter(|ingress| !is_own(ingress))
}

/// Whether `ingress` competes with an Ingress of `namespace` for the path `/` of `host`.
fn claims(ingress: &Ingress, namespace: &str, host: &str) -> bool {
    let Some(spec) = &ingress.spec else { return false };
    // No controller may have its class.
    if spec.ingress_class_name.is_some() && Served::of(ingress).is_none() {
        return false;
    }

    let mut guests = ingress.annotations().get(SHARE_ANNOTATION).into_iter().flat_map(|list| list.split(','));
    let is_shared = ingress.metadata.namespace.as_deref() == Some(namespace)
        || guests.any(|guest| ["*", namespace].contains(&guest.trim()));
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    spec.rules.iter().flatten().any(|rule| match &rule.host {
        Some(name) if name == host => !is_shared || has_root(rule),
        Some(_) => !is_shared && rule.host == wildcard,
        None => false,
    })
}

fn has_root(rule: &IngressRule) -> bool {
    let mut paths = rule.http.iter().flat_map(|http| &http.paths);
    paths.any(|path| path.path_type != "Exact" && matches!(path.path.as_deref(), None | Some("" | "/")))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Takes the namespace, name, host and path of each Ingress, oldest first. The namespace `open` shares its hosts.
    fn owner(ingresses: &[[&str; 4]]) -> Option<String> {
        let ingress = |(second, [namespace, name, host, path]): (usize, &[&str; 4])| {
            let metadata = json!({
                "namespace": namespace,
                "name": name,
                "creationTimestamp": format!("2030-01-01T00:00:0{second}Z"),
                "annotations": {SHARE_ANNOTATION: if *namespace == "open" { "b, a" } else { "" }},
            });
            let rule = json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": {}}]}});
            from_value(json!({"metadata": metadata, "spec": {"rules": [rule]}})).unwrap()
        };
        let ingresses: Vec<Ingress> = ingresses.iter().enumerate().map(ingress).collect();
        find_owner(&ingresses, "a", "shop", "x.test").map(ResourceExt::name_any)
    }

    #[test]
    fn older_app_keeps_its_host_but_cannot_take_another() {
        let other = ["a", "other", "x.test", "/"];

        assert_eq!(owner(&[["a", "shop", "x.test", "/"], other]), None);
        assert_eq!(owner(&[["a", "shop", "y.test", "/"], other]).as_deref(), Some("other"));
        assert_eq!(owner(&[other, ["a", "shop", "x.test", "/"]]).as_deref(), Some("other"));
    }

    #[test]
    fn other_path_or_wildcard_conflicts_only_in_a_namespace_that_does_not_share() {
        for (host, path) in [("x.test", "/api"), ("*.test", "/")] {
            let conflicts =
                ["a", "open", "closed"].map(|namespace| owner(&[[namespace, "other", host, path]]).is_some());
            assert_eq!(conflicts, [false, false, true], "{host}{path}");
        }
    }
}
