//! The garbage collector. Deletes objects whose owners have all been deleted, and implements foreground and orphan
//! deletion.
//!
//! The [`graph`] selects the candidates. Each is then read from the API server and passed to [`plan`]. Because the
//! graph can be stale, every delete has UID and resource version preconditions from that read.

pub mod graph;
pub mod plan;

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::{
    Client,
    api::{DeleteParams, Patch, PatchParams, Preconditions, PropagationPolicy},
    core::Request,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::{
    graph::{FOREGROUND, Graph, Node, ORPHAN, Uid, Work},
    plan::{OwnerState, Step},
};
use crate::{
    framework::{
        Context, Outcome, Queue, Recorder, Severity, SyncError, ignore_not_found, is_conflict, is_not_found,
        spawn_workers,
    },
    inventory::{Inventory, InventoryEvent, Meta, Owner, PartialObject, Resource},
};

const NAME: &str = "generic-garbage-collector";
/// Number of deletion candidates processed concurrently.
const WORKERS: usize = 8;

/// An owner reference that cannot be checked, so that its dependent is retained.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to resolve owner {api_version} {kind} of {dependent}: the kind is not served{}",
    .discovery_failure.as_ref().map(|failure| format!(" ({failure})")).unwrap_or_default()
)]
struct UnknownOwnerKind {
    api_version: String,
    kind: String,
    dependent: String,
    discovery_failure: Option<String>,
}

struct Collector {
    client: Client,
    inventory: Inventory,
    graph: Mutex<Graph>,
    delete: Queue<Uid>,
    orphan: Queue<Uid>,
    recorder: Recorder,
}

/// Starts the garbage collector.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "garbage-collector-controller");
    let collector = Arc::new(Collector {
        client,
        inventory: inventory.clone(),
        graph: Mutex::default(),
        delete: Queue::new(context.clock.clone()),
        orphan: Queue::new(context.clock.clone()),
        recorder,
    });
    let handler = collector.clone();
    inventory.on_change(move |change| handler.handle_event(change));

    let deleter = collector.clone();
    let orphaner = collector.clone();
    spawn_workers(context, NAME, WORKERS, &collector.delete, move |uid| {
        let collector = deleter.clone();
        async move {
            collector.inventory.synced().await;
            collector.attempt_to_delete(&uid).await.map(|()| Outcome::Done)
        }
    });

    spawn_workers(context, NAME, 2, &collector.orphan, move |uid| {
        let collector = orphaner.clone();
        async move {
            collector.inventory.synced().await;
            collector.attempt_to_orphan(&uid).await.map(|()| Outcome::Done)
        }
    });
}

impl Collector {
    fn handle_event(&self, event: &InventoryEvent) {
        let work = {
            let mut graph = self.graph.lock();
            match event {
                InventoryEvent::Applied(resource, meta) => graph.upsert(resource, meta),
                InventoryEvent::Deleted(_, meta) => graph.remove(&meta.uid),
                InventoryEvent::Listed(resource, uids) => graph.retain_listed(resource, uids),
            }
        };
        self.report_invalid_owners(&work);
        work.delete.into_iter().for_each(|uid| self.delete.add(uid));
        work.orphan.into_iter().for_each(|uid| self.orphan.add(uid));
    }

    fn report_invalid_owners(&self, work: &Work) {
        for (uid, owner) in &work.cross_namespace {
            let Some(node) = self.node(uid) else { continue };
            let object = ObjectReference {
                api_version: Some(node.resource.api_version()),
                kind: Some(node.resource.kind.clone()),
                namespace: Some(node.namespace.to_string()),
                name: Some(node.name.to_string()),
                uid: Some(uid.to_string()),
                ..ObjectReference::default()
            };

            let message = format!(
                "ownerRef [{}/{}, namespace: {}, name: {}, uid: {}] does not exist in namespace {:?}",
                owner.api_version, owner.kind, node.namespace, owner.name, owner.uid, &*node.namespace
            );
            self.recorder.record(object, Severity::Warning, "OwnerRefInvalidNamespace", message);
        }
    }

    fn node(&self, uid: &str) -> Option<Node> {
        self.graph.lock().get(uid).cloned()
    }

    async fn attempt_to_delete(&self, uid: &Uid) -> Result<(), SyncError> {
        let Some(node) = self.node(uid) else { return Ok(()) };
        if node.deleting && !node.foreground {
            // The object is already terminating. Its dependents are processed once it is deleted.
            return Ok(());
        }

        let Some(latest) = self.get(&node.resource, &node.namespace, &node.name).await? else { return Ok(()) };
        if latest.uid != **uid {
            return Ok(());
        }
        if node.foreground {
            return self.process_dependents(uid, &node).await;
        }

        let mut states = Vec::with_capacity(latest.owner_references.len());
        for owner in &latest.owner_references {
            states.push(self.classify_owner(owner, &node).await?);
        }

        let (has_dependents, may_have_cycle) = {
            let graph = self.graph.lock();
            let mut dependents = graph.dependents(uid).peekable();
            let has_dependents = dependents.peek().is_some();
            (has_dependents, dependents.any(|uid| graph.get(uid).is_some_and(|node| node.foreground)))
        };

        match plan::plan(&latest, &states, has_dependents) {
            Step::Keep => Ok(()),
            Step::RemoveOwners(uids) => self.remove_owners(&node, uid, &uids).await,
            Step::Delete(policy) => {
                if policy == PropagationPolicy::Foreground && may_have_cycle && states.contains(&OwnerState::Waiting) {
                    self.unblock(&node, uid).await?;
                }
                self.delete(&node, &latest, policy).await
            }
        }
    }

    /// Advances an owner's foreground deletion: enqueues its blocking dependents, or removes the finalizer if there are
    /// none.
    async fn process_dependents(&self, uid: &Uid, node: &Node) -> Result<(), SyncError> {
        let blocking = self.graph.lock().blocking(uid);
        if blocking.is_empty() {
            return self.remove_finalizer(node, uid, FOREGROUND).await;
        }
        let graph = self.graph.lock();
        for dependent in blocking {
            if graph.get(&dependent).is_some_and(|node| !node.foreground) {
                self.delete.add(dependent);
            }
        }
        Ok(())
    }

    async fn attempt_to_orphan(&self, uid: &Uid) -> Result<(), SyncError> {
        let Some(node) = self.node(uid) else { return Ok(()) };
        let dependents: Vec<(Uid, Node)> = {
            let graph = self.graph.lock();
            graph.dependents(uid).filter_map(|uid| Some((uid.clone(), graph.get(uid)?.clone()))).collect()
        };
        for (dependent, dependent_node) in &dependents {
            self.remove_owners(dependent_node, dependent, &[uid.to_string()]).await?;
        }
        self.remove_finalizer(&node, uid, ORPHAN).await
    }

    /// Classifies an owner by reading it from the API server.
    async fn classify_owner(&self, owner: &Owner, dependent_node: &Node) -> Result<OwnerState, SyncError> {
        if self.graph.lock().is_absent(&owner.uid) {
            return Ok(OwnerState::Dangling);
        }

        let (group, _) = apimachinery::kinds::split_api_version(&owner.api_version);
        let resource = self.inventory.resource_for_kind(group, &owner.kind).ok_or_else(|| {
            SyncError::controller(UnknownOwnerKind {
                api_version: owner.api_version.to_string(),
                kind: owner.kind.to_string(),
                dependent: dependent_node.name.to_string(),
                discovery_failure: self.inventory.last_discovery().error,
            })
        })?;
        if resource.namespaced && dependent_node.namespace.is_empty() {
            // A cluster-scoped object cannot have a namespaced owner. Leave the object alone.
            return Ok(OwnerState::Solid);
        }

        Ok(match self.get(&resource, &dependent_node.namespace, &owner.name).await? {
            Some(found) if found.uid != owner.uid => OwnerState::Dangling,
            Some(found)
                if found.deletion_timestamp.is_some() && found.finalizers.iter().any(|entry| entry == FOREGROUND) =>
            {
                OwnerState::Waiting
            }
            Some(_) => OwnerState::Solid,
            None => OwnerState::Dangling,
        })
    }

    async fn get(&self, resource: &Resource, namespace: &str, name: &str) -> Result<Option<Meta>, SyncError> {
        let request = Request::new(resource.path(namespace)).get_metadata(name, &Default::default());
        match api_client::request::<PartialObject>(&self.client, request.map_err(kube::Error::BuildRequest)?).await {
            Ok(object) => Ok(Some(object.metadata)),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn patch(&self, node: &Node, patch: &Value) -> Result<(), SyncError> {
        let request = Request::new(node.resource.path(&node.namespace));
        let request = request.patch_metadata(&node.name, &PatchParams::default(), &Patch::Merge(patch));
        Ok(ignore_not_found(
            api_client::request::<PartialObject>(&self.client, request.map_err(kube::Error::BuildRequest)?).await,
        )?)
    }

    /// Removes the given owner UIDs from an object's owner references.
    async fn remove_owners(&self, node: &Node, uid: &Uid, owners: &[String]) -> Result<(), SyncError> {
        self.change_owners(node, uid, |all| {
            all.retain(|owner| !owners.iter().any(|uid| owner.get("uid").and_then(Value::as_str) == Some(uid)));
        })
        .await
    }

    /// Clears `blockOwnerDeletion` on an object's owner references, to break a possible ownership cycle.
    async fn unblock(&self, node: &Node, uid: &Uid) -> Result<(), SyncError> {
        self.change_owners(node, uid, |all| {
            all.iter_mut().for_each(|owner| owner["blockOwnerDeletion"] = false.into());
        })
        .await
    }

    async fn change_owners(&self, node: &Node, uid: &Uid, change: impl Fn(&mut Vec<Value>)) -> Result<(), SyncError> {
        self.change_list(node, uid, "ownerReferences", change).await
    }

    async fn remove_finalizer(&self, node: &Node, uid: &Uid, finalizer: &str) -> Result<(), SyncError> {
        self.change_list(node, uid, "finalizers", |all| all.retain(|entry| entry.as_str() != Some(finalizer))).await
    }

    /// Modifies a metadata list with an optimistic read-modify-write.
    async fn change_list(
        &self,
        node: &Node,
        uid: &Uid,
        field: &str,
        change: impl Fn(&mut Vec<Value>),
    ) -> Result<(), SyncError> {
        let request = Request::new(node.resource.path(&node.namespace)).get_metadata(&node.name, &Default::default());
        let object: Value = match self.client.request(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => return Ok(()),
            response => response?,
        };
        let meta = &object["metadata"];
        let before = meta[field].as_array().cloned().unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        if meta["uid"].as_str() != Some(&**uid) || before == after {
            return Ok(());
        }

        let patch = json!({"metadata": {"uid": &**uid, "resourceVersion": meta["resourceVersion"], field: after}});
        self.patch(node, &patch).await
    }

    /// Deletes the object if it has not changed since `latest` was read.
    async fn delete(&self, node: &Node, latest: &Meta, policy: PropagationPolicy) -> Result<(), SyncError> {
        let preconditions =
            Preconditions { uid: Some(latest.uid.clone()), resource_version: Some(latest.resource_version.clone()) };
        let params =
            DeleteParams { propagation_policy: Some(policy), ..DeleteParams::default() }.preconditions(preconditions);
        let request = Request::new(node.resource.path(&node.namespace)).delete(&node.name, &params);
        match self.client.request::<Value>(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => Ok(()),
            // The object has changed, so retry with its new state.
            Err(error) if is_conflict(&error) => Err(error.into()),
            result => Ok(result.map(|_| ())?),
        }
    }
}
