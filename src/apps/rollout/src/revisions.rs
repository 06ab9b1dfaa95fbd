//! The revisions of a Deployment.

use component_base::{Clock, SystemClock};
use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentSpec, ReplicaSet},
    core::v1::{Event, PodTemplateSpec},
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    core::Selector,
};
use serde_json::json;

use crate::{Error, Provenance, app::REQUESTS_FAILED, objects::delete_object, secret, written_files};

/// The template annotation whose change replaces the Pods, as with `kubectl rollout restart`.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The ReplicaSet annotation with its number.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The ReplicaSet annotation with the number under which it failed. A later attempt has another number.
pub(super) const FAILED_REVISION: &str = "coracle.dev/failed-revision";
/// The same for [`Revision::is_faulty`].
pub(super) const FAULTY_REVISION: &str = "coracle.dev/faulty-revision";
/// The label of the first count in an Event of failed requests. The others can be the fault of a dependency or of overload.
const TRAP_COUNT: &str = "traps: ";

/// A Deployment and its revisions.
pub struct Revisions {
    /// As it was read.
    pub deployment: Deployment,
    /// Oldest first. Empty for a user who may not list ReplicaSets.
    pub all: Vec<Revision>,
}

/// A ReplicaSet of a Deployment.
pub struct Revision {
    /// Its current number, which a rollback to it changes.
    pub number: u64,
    /// As it was in the Deployment.
    pub template: PodTemplateSpec,
    /// As it was read.
    pub set: ReplicaSet,
    /// Set by [`Revisions::read_traps`].
    has_trapped: bool,
}

impl Revisions {
    /// Lists the ReplicaSets of `deployment`.
    pub async fn read(client: &Client, deployment: Deployment) -> Result<Self, Error> {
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

    /// Finds the revisions whose guest has trapped. Events outlive their Pods, so this includes revisions that another tool has
    /// replaced. Errors are ignored, since a user need not have access to Events.
    pub async fn read_traps(&mut self, client: &Client) {
        let api = Api::<Event>::namespaced(client.clone(), &self.deployment.namespace().unwrap_or_default());
        let events = api.list(&ListParams::default().fields(&format!("reason={REQUESTS_FAILED}"))).await;
        let mut events = events.map(|list| list.items).unwrap_or_default();
        events.retain(|event| event.message.as_ref().is_some_and(|message| message.contains(TRAP_COUNT)));

        for revision in &mut self.all {
            let prefix = format!("{}-", revision.set.name_any());
            let mut pods = events.iter().filter_map(|event| event.involved_object.name.as_ref());
            revision.has_trapped = pods.any(|pod| pod.starts_with(&prefix));
        }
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
        // The previous rollout's condition stays until the next has made progress. With `Recreate`, a rollback makes none that counts.
        let is_recreated = self.spec().strategy.is_some_and(|strategy| strategy.type_.as_deref() == Some("Recreate"));
        let is_condition_current = match self.current() {
            Some(current) => !is_recreated || current.earlier_numbers().next().is_none(),
            None => self.all.is_empty(),
        };
        let mut reasons = status.conditions.iter().flatten().filter_map(|condition| condition.reason.as_deref());
        let reports_success = is_condition_current && reasons.any(|reason| reason == "NewReplicaSetAvailable");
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
            let mut spec = self.spec();
            let current = std::mem::replace(&mut spec.template, revision.template.clone());
            // The app's files may have moved into the volume.
            if written_files::claim_of(&current).is_some() {
                written_files::carry_over(&current, &mut spec.template);
            }
            return Some(spec);
        }
        (self.is_finished() || self.current().is_some_and(|current| current.available() > 0)).then(|| self.spec())
    }

    /// Whether a rollout to `template` would keep Pods that are running.
    pub fn has_pods(&self, template: &PodTemplateSpec) -> bool {
        self.all.iter().any(|revision| revision.template == *template && revision.available() > 0)
    }

    /// Whether `later` differs from `earlier` by no more than a restart, a change of secrets or the place of its files.
    pub fn is_restart(&self, earlier: &PodTemplateSpec, later: &PodTemplateSpec) -> bool {
        let mut earlier = earlier.clone();
        secret::carry_over(later, &mut earlier, &self.deployment.name_any());
        written_files::carry_over(later, &mut earlier);
        without_restart(&earlier) == without_restart(later)
    }

    /// Returns the provenance of the revision with `template`. One of another tool has none, although it inherits the annotation.
    pub fn provenance(&self, template: &PodTemplateSpec) -> Option<Provenance> {
        let provenance = Provenance::of(&self.all.iter().find(|revision| revision.template == *template)?.set)?;
        let heirs = self.all.iter().filter(|revision| Provenance::of(&revision.set).as_ref() == Some(&provenance));
        let original = heirs.min_by_key(|revision| revision.earlier_numbers().next().unwrap_or(revision.number))?;
        (original.template == *template).then_some(provenance)
    }

    /// Makes space for a revision with `template`, so that the controller deletes no version in favour of a restart or a failure.
    /// Errors are ignored.
    pub async fn trim(&self, client: &Client, template: &PodTemplateSpec) {
        let api = Api::<ReplicaSet>::namespaced(client.clone(), &self.deployment.namespace().unwrap_or_default());
        for revision in self.expendable(template) {
            let _ = delete_object(&api, &revision.set).await;
        }
    }

    fn expendable(&self, next: &PodTemplateSpec) -> Vec<&Revision> {
        let limit =
            self.spec().revision_history_limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let mut old: Vec<_> = self.all.iter().filter(|revision| revision.template != *next).collect();
        let excess = old.len().saturating_sub(limit);

        let mut last_served: Option<&Revision> = None;
        old.retain(|revision| {
            let is_redundant = revision.has_failed()
                || last_served
                    .replace(revision)
                    .is_some_and(|last| self.is_restart(&last.template, &revision.template));
            let is_idle = revision.set.spec.as_ref().is_some_and(|spec| spec.replicas == Some(0));
            is_redundant && is_idle && Some(&revision.template) != template(&self.deployment)
        });
        old.truncate(excess);
        old
    }

    /// Marks the current version as faulty, with all of its restarts, before a rollback replaces it with `target`.
    pub async fn record_rollback(&self, client: &Client, target: &Revision) {
        let current = self.spec().template;
        // Undoing a rollback or cancelling a restart is no verdict on the current version.
        if target.is_faulty() || self.is_restart(&target.template, &current) {
            return;
        }

        for revision in self.all.iter().filter(|revision| self.is_restart(&revision.template, &current)) {
            revision.mark(client, FAULTY_REVISION, true).await;
        }
    }

    /// Records whether the current revision has served, and which revisions have trapped, before their Events expire. Call it before
    /// the current revision is replaced.
    pub async fn record_outcome(&mut self, client: &Client) {
        self.read_traps(client).await;
        for revision in self.all.iter().filter(|revision| revision.has_trapped) {
            revision.mark(client, FAULTY_REVISION, true).await;
        }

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
        Some(Self { number: number(&set)?, template: original_template(&set)?, set, has_trapped: false })
    }

    /// Whether its rollout failed or was abandoned.
    pub fn has_failed(&self) -> bool {
        self.is_marked(FAILED_REVISION)
    }

    /// Whether its guest has trapped, or a user has rolled it back. Unlike a failed revision, it can still undo a failed change.
    pub fn is_faulty(&self) -> bool {
        self.has_trapped || self.is_marked(FAULTY_REVISION)
    }

    /// Returns the numbers that it had before rollbacks, oldest first.
    pub fn earlier_numbers(&self) -> impl Iterator<Item = u64> {
        let history = self.set.annotations().get(REVISION_HISTORY).map_or("", String::as_str);
        history.split(',').filter_map(|number| number.parse().ok())
    }

    /// Records a failure, or clears it. Errors are ignored: without the record, a rollback to the revision fails and is
    /// undone.
    pub async fn set_failed(&self, client: &Client, has_failed: bool) {
        self.mark(client, FAILED_REVISION, has_failed).await;
    }

    fn is_marked(&self, annotation: &str) -> bool {
        self.set.annotations().get(annotation) == Some(&self.number.to_string())
    }

    async fn mark(&self, client: &Client, annotation: &str, is_marked: bool) {
        if is_marked == self.is_marked(annotation) {
            return;
        }

        let api = Api::<ReplicaSet>::namespaced(client.clone(), &self.set.namespace().unwrap_or_default());
        let number = is_marked.then(|| self.number.to_string());
        let patch = Patch::Merge(json!({"metadata": {"annotations": {annotation: number}}}));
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

/// Whether `set` belongs to `deployment` and has its template.
pub fn is_current(set: &ReplicaSet, deployment: &Deployment) -> bool {
    set.owner_references().iter().any(|owner| Some(&owner.uid) == deployment.metadata.uid.as_ref())
        && set.metadata.deletion_timestamp.is_none()
        && original_template(set).as_ref() == template(deployment)
}

fn original_template(set: &ReplicaSet) -> Option<PodTemplateSpec> {
    let mut template = set.spec.as_ref()?.template.clone()?;
    template.metadata.as_mut()?.labels.as_mut()?.remove("pod-template-hash");
    Some(template)
}

/// Returns the desired number of Pods.
pub fn replicas(deployment: &Deployment) -> usize {
    deployment.spec.as_ref().and_then(|spec| usize::try_from(spec.replicas?).ok()).unwrap_or(1)
}

/// Changes `template`, so that it gets new Pods.
pub fn restart(template: &mut PodTemplateSpec) {
    let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    annotations.insert(RESTARTED_AT.to_owned(), SystemClock.now().to_string());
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
pub fn selector(deployment: &Deployment) -> Result<Selector, Error> {
    let selector = deployment.spec.as_ref().map(|spec| spec.selector.clone()).unwrap_or_default();
    Ok(Selector::try_from(selector)?)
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
pub(crate) mod tests {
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
                "spec": {"replicas": available, "selector": {}, "template": template(version)},
                "status": {"replicas": 3, "availableReplicas": available},
            });
            serde_json::from_value(set).unwrap()
        });

        let reason = if is_finished { "NewReplicaSetAvailable" } else { "ReplicaSetUpdated" };
        let condition = json!({"type": "Progressing", "status": "True", "reason": reason});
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
    fn full_history_loses_restarts_and_failures_first() {
        let mut revisions = revisions(&[("a", 0), ("b!", 0), ("a'", 0), ("c", 0), ("c'", 3)], true);
        for (limit, expected) in [(5, &[][..]), (4, &[2]), (1, &[2, 3])] {
            revisions.deployment.spec.as_mut().unwrap().revision_history_limit = Some(limit);
            let expendable = revisions.expendable(&PodTemplateSpec::default());
            assert_eq!(Vec::from_iter(expendable.iter().map(|revision| revision.number)), expected);
        }
    }

    #[test]
    fn app_that_never_served_has_no_fallback() {
        assert_eq!(fallback(&[("a!", 0), ("b", 0)], false), None);
    }
}
