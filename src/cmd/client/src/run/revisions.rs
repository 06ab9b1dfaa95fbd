//! The revisions of a Deployment, and changes to it that never overwrite a newer one.
//!
//! A command can be interrupted at any point, so the revision that serves is always derived from the cluster.

use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentSpec, ReplicaSet},
    core::v1::PodTemplateSpec,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    core::Selector,
};
use serde_json::{Value, json};

use crate::CliError;

/// The template annotation whose change replaces the Pods, as with `kubectl rollout restart`.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The field manager of [`amend`]. The next deployment takes over its fields.
pub const UPDATE_MANAGER: &str = "coracle-update";
/// The ReplicaSet annotation with its number.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The ReplicaSet annotation with the number under which it failed. A later attempt has another number.
const FAILED_REVISION: &str = "coracle.dev/failed-revision";

/// A Deployment and its revisions.
pub struct Revisions {
    pub deployment: Deployment,
    /// Oldest first. Empty for a user who may not list ReplicaSets.
    pub all: Vec<Revision>,
}

/// A ReplicaSet of a Deployment.
pub struct Revision {
    pub number: u64,
    /// As it was in the Deployment.
    pub template: PodTemplateSpec,
    pub set: ReplicaSet,
}

impl Revisions {
    /// Lists the ReplicaSets of `deployment`.
    pub async fn read(client: &Client, deployment: Deployment) -> Result<Self, CliError> {
        let api = Api::<ReplicaSet>::namespaced(client.clone(), &deployment.namespace().unwrap_or_default());
        let sets = match api.list(&ListParams::default().labels_from(&selector(&deployment)?)).await {
            Err(kube::Error::Api(status)) if status.code == 403 => Vec::new(),
            result => result?.items,
        };
        Ok(Self::new(deployment, sets))
    }

    /// Selects the ReplicaSets that `deployment` owns.
    pub fn new(deployment: Deployment, mut sets: Vec<ReplicaSet>) -> Self {
        let uid = deployment.metadata.uid.as_ref();
        sets.retain(|set| set.owner_references().iter().any(|owner| Some(&owner.uid) == uid));
        let mut all: Vec<_> = sets.into_iter().filter_map(Revision::new).collect();
        all.sort_by_key(|revision| revision.number);
        Self { deployment, all }
    }

    /// Returns a copy of the Deployment's spec.
    pub fn spec(&self) -> DeploymentSpec {
        self.deployment.spec.clone().unwrap_or_default()
    }

    /// Returns the revision of the Deployment's template, once the controller has created it.
    pub fn current(&self) -> Option<&Revision> {
        self.all.iter().find(|revision| Some(&revision.template) == template(&self.deployment))
    }

    /// Returns the other revisions that have not failed, newest first.
    pub fn earlier(&self) -> impl Iterator<Item = &Revision> {
        let current = template(&self.deployment);
        self.all.iter().rev().filter(move |revision| Some(&revision.template) != current && !revision.has_failed())
    }

    /// Returns the revision that has or had a number.
    pub fn find(&self, number: u64) -> Option<&Revision> {
        self.all.iter().find(|revision| revision.number == number || revision.earlier_numbers().any(|it| it == number))
    }

    /// Whether the Deployment's template has rolled out, even if its Pods have failed since.
    pub fn is_finished(&self) -> bool {
        let Some(status) = &self.deployment.status else { return false };
        // The condition of the previous rollout stays until the next one has made progress.
        let subject = self.current().map(|current| format!("\"{}\"", current.set.name_any())).unwrap_or_default();
        let reports_success = status.conditions.iter().flatten().any(|condition| {
            condition.reason.as_deref() == Some("NewReplicaSetAvailable")
                && condition.message.as_ref().is_some_and(|message| message.contains(&subject))
        });
        let was_complete = reports_success
            && status.observed_generation >= self.deployment.metadata.generation
            && status.replicas == status.updated_replicas;
        was_complete || is_complete(&self.deployment)
    }

    /// Returns the earlier revision that an unfinished rollout has yet to replace.
    pub fn outgoing(&self) -> Option<&Revision> {
        if self.is_finished() {
            return None;
        }

        let most_available = self.all.iter().filter(|it| it.available() > 0).max_by_key(|it| it.available());
        match most_available {
            Some(revision) => Some(revision).filter(|it| Some(&it.template) != template(&self.deployment)),
            // The strategy is `Recreate`, or the nodes have restarted.
            None => self.earlier().next(),
        }
    }

    /// Returns the spec to restore if a change fails, unless no revision has ever served.
    pub fn fallback(&self) -> Option<DeploymentSpec> {
        if let Some(revision) = self.outgoing() {
            return Some(DeploymentSpec { template: revision.template.clone(), ..self.spec() });
        }
        (self.is_finished() || self.current().is_some_and(|current| current.available() > 0)).then(|| self.spec())
    }

    /// Records whether the current revision has served. Call it before that revision is replaced.
    pub async fn record_outcome(&self, client: &Client) {
        let Some(current) = self.current() else { return };
        if self.is_finished() {
            current.set_failed(client, false).await;
        } else if current.available() == 0 {
            current.set_failed(client, true).await;
        }
    }
}

impl Revision {
    fn new(set: ReplicaSet) -> Option<Self> {
        let number = number(&set)?;
        let mut template = set.spec.as_ref()?.template.clone()?;
        template.metadata.as_mut()?.labels.as_mut()?.remove("pod-template-hash");
        Some(Self { number, template, set })
    }

    /// Whether its rollout failed or was abandoned.
    pub fn has_failed(&self) -> bool {
        self.set.annotations().get(FAILED_REVISION) == Some(&self.number.to_string())
    }

    /// Returns the numbers that it had before rollbacks, oldest first.
    pub fn earlier_numbers(&self) -> impl Iterator<Item = u64> {
        let history = self.set.annotations().get(REVISION_HISTORY).map_or("", String::as_str);
        history.split(',').filter_map(|number| number.parse().ok())
    }

    /// Records a failure, or clears it. Errors are ignored: without the record, a rollback to the revision fails and is
    /// undone.
    pub async fn set_failed(&self, client: &Client, has_failed: bool) {
        if has_failed == self.has_failed() {
            return;
        }

        let api = Api::<ReplicaSet>::namespaced(client.clone(), &self.set.namespace().unwrap_or_default());
        let number = has_failed.then(|| self.number.to_string());
        let patch = Patch::Merge(json!({"metadata": {"annotations": {FAILED_REVISION: number}}}));
        let _ = api.patch(&self.set.name_any(), &PatchParams::default(), &patch).await;
    }

    /// The number of available Pods that are not being scaled down.
    fn available(&self) -> i32 {
        let desired = self.set.spec.as_ref().and_then(|spec| spec.replicas);
        let available = self.set.status.as_ref().and_then(|status| status.available_replicas);
        available.unwrap_or(0).min(desired.unwrap_or(1))
    }
}

/// Returns the Deployment as it is now, unless it has been deleted or has another template than `known`.
pub async fn refresh(client: &Client, known: &Deployment) -> kube::Result<Option<Deployment>> {
    let latest = api(client, known).get_opt(&known.name_any()).await?;
    Ok(latest.filter(|latest| !is_superseded(known, latest)))
}

/// Changes the replicas, strategy or template of the Deployment, unless [`refresh`] returns `None`.
pub async fn amend(
    client: &Client,
    known: &Deployment,
    change: impl Fn(&mut DeploymentSpec),
) -> kube::Result<Option<Deployment>> {
    let parameters = PatchParams { field_manager: Some(UPDATE_MANAGER.to_owned()), ..PatchParams::default() };
    let replacement = |mut value: Value| {
        value["$patch"] = "replace".into();
        value
    };

    while let Some(latest) = refresh(client, known).await? {
        let old = latest.spec.clone().unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);

        let metadata = json!({"resourceVersion": latest.resource_version()});
        let mut patch = json!({"metadata": metadata, "spec": {"replicas": new.replicas}});
        if new.strategy != old.strategy {
            patch["spec"]["strategy"] = replacement(json!(new.strategy));
        }
        if new.template != old.template {
            patch["spec"]["template"] = replacement(json!(new.template));
        }
        match api(client, known).patch(&known.name_any(), &parameters, &Patch::Strategic(patch)).await {
            // Usually the controller has written the status.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Returns the revision number of a ReplicaSet.
pub fn number(set: &ReplicaSet) -> Option<u64> {
    set.annotations().get(REVISION)?.parse().ok()
}

/// Returns the API of the Deployment's namespace.
pub fn api(client: &Client, deployment: &Deployment) -> Api<Deployment> {
    Api::namespaced(client.clone(), &deployment.namespace().unwrap_or_default())
}

/// Returns the selector of the Deployment's Pods and ReplicaSets.
pub fn selector(deployment: &Deployment) -> Result<Selector, CliError> {
    let selector = deployment.spec.as_ref().map(|spec| spec.selector.clone()).unwrap_or_default();
    Selector::try_from(selector).map_err(|error| CliError::Rejected(error.to_string()))
}

/// Returns the Deployment's template, which every stored one has.
pub fn template(deployment: &Deployment) -> Option<&PodTemplateSpec> {
    deployment.spec.as_ref().map(|spec| &spec.template)
}

/// Returns the value of [`RESTARTED_AT`].
pub fn restarted_at(template: &PodTemplateSpec) -> Option<&String> {
    template.metadata.as_ref()?.annotations.as_ref()?.get(RESTARTED_AT)
}

/// Returns a copy of `template` without [`RESTARTED_AT`].
pub fn without_restart(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    template.metadata.get_or_insert_default().annotations.get_or_insert_default().remove(RESTARTED_AT);
    template
}

/// Whether another command has replaced the object or the template of `known`.
pub fn is_superseded(known: &Deployment, latest: &Deployment) -> bool {
    known.metadata.uid != latest.metadata.uid || template(known) != template(latest)
}

/// Whether all of the desired Pods are available, and no others are left.
pub fn is_complete(deployment: &Deployment) -> bool {
    let Some((spec, status)) = deployment.spec.as_ref().zip(deployment.status.as_ref()) else { return false };
    let counts = [status.replicas, status.updated_replicas, status.available_replicas];
    status.observed_generation >= deployment.metadata.generation
        && counts.iter().all(|count| count.unwrap_or(0) == spec.replicas.unwrap_or(1))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns revisions 1 and up, each with a version and its available Pods. The last one is current. A version is an
    /// image, then `'` if it has been restarted, then `!` if it has failed.
    pub fn revisions(versions: &[(&str, i32)], is_finished: bool) -> Revisions {
        let template = |version: &str| {
            let mut metadata = json!({"labels": {"app": "shop"}});
            if version.contains('\'') {
                metadata["annotations"] = json!({RESTARTED_AT: "now"});
            }
            let container = json!({"name": "shop", "image": version.trim_end_matches(['\'', '!'])});
            json!({"metadata": metadata, "spec": {"containers": [container]}})
        };
        let sets = versions.iter().zip(1..).map(|((version, available), number): (_, u64)| {
            let failed = if version.ends_with('!') { number } else { 0 };
            let annotations = json!({REVISION: number.to_string(), FAILED_REVISION: failed.to_string()});
            let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop", "uid": "1"});
            let set = json!({
                "metadata": {"name": format!("shop-{number}"), "annotations": annotations, "ownerReferences": [owner]},
                "spec": {"replicas": 3, "selector": {}, "template": template(version)},
                "status": {"replicas": 3, "availableReplicas": available},
            });
            serde_json::from_value(set).unwrap()
        });

        let finished = versions.len() - usize::from(!is_finished);
        let message = format!("ReplicaSet \"shop-{finished}\" has successfully progressed.");
        let condition =
            json!({"type": "Progressing", "status": "True", "reason": "NewReplicaSetAvailable", "message": message});
        let deployment = json!({
            "metadata": {"name": "shop", "uid": "1"},
            "spec": {"replicas": 3, "selector": {}, "template": template(versions[versions.len() - 1].0)},
            "status": {"conditions": [condition]},
        });
        Revisions::new(serde_json::from_value(deployment).unwrap(), sets.collect())
    }

    fn fallback(versions: &[(&str, i32)], is_finished: bool) -> Option<String> {
        revisions(versions, is_finished).fallback()?.template.spec?.containers.remove(0).image
    }

    #[test]
    fn fallback_of_an_unfinished_rollout_is_the_revision_that_serves() {
        assert_eq!(fallback(&[("a", 3), ("b", 0), ("c", 0)], false).as_deref(), Some("a"));
        assert_eq!(fallback(&[("a", 2), ("b", 1)], false).as_deref(), Some("a"));
        assert_eq!(fallback(&[("a", 0), ("b", 3)], false).as_deref(), Some("b"));
    }

    #[test]
    fn fallback_without_available_pods_is_the_last_revision_that_served() {
        assert_eq!(fallback(&[("a", 0), ("b", 0)], true).as_deref(), Some("b"));
        assert_eq!(fallback(&[("a", 0), ("b!", 0), ("c", 0)], false).as_deref(), Some("a"));
    }

    #[test]
    fn app_that_never_served_has_no_fallback() {
        assert_eq!(fallback(&[("a!", 0), ("b", 0)], false), None);
    }
}
