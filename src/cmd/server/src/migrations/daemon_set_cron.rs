//! Keeps the cron ticks of a DaemonSet from before 0.2.0 on one node, by setting [`CRON_ON_EVERY_REPLICA`] to `"false"`.
//!
//! The DaemonSet's ControllerRevisions get the annotation too, so they still match its template, and no Pod is replaced.

use apiserver::keys;
use pod_annotations::CRON_ON_EVERY_REPLICA;
use serde_json::{Value, json};
use storage::{Store, StoreError};

use super::{Batch, StoredObject, list};

const TEMPLATE_METADATA: &str = "/spec/template/metadata";
const REVISION_TEMPLATE_METADATA: &str = "/data/spec/template/metadata";

pub(super) async fn plan(store: &dyn Store) -> Result<Vec<Batch>, StoreError> {
    let mut batches = Vec::new();
    for set in list(store, keys::prefix("apps", "daemonsets")).await? {
        let mut revisions = list_owned(store, &set, "apps", "controllerrevisions").await?;
        revisions.sort_by_key(|revision| revision.value["revision"].as_i64());
        // Without a revision, the DaemonSet has never run.
        let Some(latest) = revisions.pop() else { continue };
        // Release 0.2.0 marks the revisions of the DaemonSets that it created.
        if latest.value["metadata"]["annotations"][CRON_ON_EVERY_REPLICA.key] == "true" {
            continue;
        }

        let pods = list_owned(store, &set, "", "pods").await?;
        let pods = pods.into_iter().filter_map(|pod| annotate(pod, "/metadata"));
        let earlier = revisions.into_iter().filter_map(|revision| annotate(revision, REVISION_TEMPLATE_METADATA));
        batches.extend(pods.chain(earlier).map(|object| vec![object]));

        let current = [annotate(latest, REVISION_TEMPLATE_METADATA), annotate(set, TEMPLATE_METADATA)];
        batches.push(current.into_iter().flatten().collect());
    }
    Ok(batches)
}

async fn list_owned(
    store: &dyn Store,
    owner: &StoredObject,
    group: &str,
    resource: &str,
) -> Result<Vec<StoredObject>, StoreError> {
    let metadata = &owner.value["metadata"];
    let namespace = metadata["namespace"].as_str().unwrap_or_default();
    let mut objects = list(store, format!("{}{namespace}/", keys::prefix(group, resource))).await?;
    objects.retain(|object| {
        let mut owners = object.value["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        owners.any(|reference| reference["uid"] == metadata["uid"])
    });
    Ok(objects)
}

/// Adds the annotation to the metadata at a JSON pointer. Returns `None` if the metadata already has a value.
fn annotate(mut object: StoredObject, pointer: &str) -> Option<StoredObject> {
    let metadata = object.value.pointer_mut(pointer)?.as_object_mut()?;
    let annotations = metadata.entry("annotations").or_insert(json!({})).as_object_mut()?;
    let previous = annotations.insert(CRON_ON_EVERY_REPLICA.key.to_owned(), Value::from("false"));
    previous.is_none().then_some(object)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::{NoPeers, RaftStore};
    use storage::{Alarm, AlarmKind, Op, Txn};
    use tempfile::TempDir;

    use super::*;
    use crate::migrations;

    async fn open_store(dir: &TempDir) -> RaftStore {
        let options = raft::Options {
            id: 1,
            cluster: "test".to_owned(),
            server: raft::Server::default(),
            connect: Arc::new(NoPeers),
            bootstrap: true,
            promotes_learners: true,
            guard: raft::GuardOptions::default(),
        };
        let store = RaftStore::open(&dir.path().join("db"), options).await.unwrap();
        store.leadership().wait_for(Option::is_some).await.unwrap();
        store
    }

    /// Stores a DaemonSet, two revisions and a Pod.
    async fn create(store: &RaftStore, name: &str, template_value: Option<&str>, revision_value: Option<&str>) {
        let annotated = |value: Option<&str>| match value {
            Some(value) => json!({"annotations": {CRON_ON_EVERY_REPLICA.key: value}}),
            None => json!({}),
        };
        let owned = |value| {
            let mut metadata = annotated(value);
            metadata["ownerReferences"] = json!([{"uid": name}]);
            metadata
        };
        let spec = json!({"template": {"metadata": annotated(template_value)}});
        let revision = |number| json!({"metadata": owned(revision_value), "revision": number, "data": {"spec": spec}});

        let objects = [
            ("apps", "daemonsets", "", json!({"metadata": {"namespace": "a", "uid": name}, "spec": spec})),
            ("apps", "controllerrevisions", "-1", revision(1)),
            ("apps", "controllerrevisions", "-2", revision(2)),
            ("", "pods", "-x", json!({"metadata": owned(template_value)})),
        ];
        let puts = objects.map(|(group, resource, suffix, object)| Op::Put {
            key: keys::full(group, resource, "a", &format!("{name}{suffix}")),
            value: object.to_string().into(),
            lease: 0,
        });
        store.txn(Txn { success: puts.into(), ..Txn::default() }).await.unwrap();
    }

    /// Asserts the annotation of a DaemonSet's template, of its revisions' templates and of its Pod.
    async fn assert_annotation(store: &RaftStore, name: &str, expected: Option<&str>) {
        let mut values = Vec::new();
        for (group, resource, pointer) in [
            ("apps", "daemonsets", TEMPLATE_METADATA),
            ("apps", "controllerrevisions", REVISION_TEMPLATE_METADATA),
            ("", "pods", "/metadata"),
        ] {
            for object in list(store, format!("{}a/{name}", keys::prefix(group, resource))).await.unwrap() {
                values.push(object.value.pointer(pointer).unwrap()["annotations"][CRON_ON_EVERY_REPLICA.key].clone());
            }
        }
        assert_eq!(values, vec![json!(expected); 4], "{name}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_daemon_sets_that_ran_on_one_node_are_annotated() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(&dir).await;
        create(&store, "before-0.2.0", None, None).await;
        create(&store, "chosen", Some("true"), None).await;
        create(&store, "of-0.2.0", None, Some("true")).await;

        migrations::run(&store).await.unwrap();
        create(&store, "new", None, None).await;
        migrations::run(&store).await.unwrap();

        assert_annotation(&store, "before-0.2.0", Some("false")).await;
        assert_annotation(&store, "chosen", Some("true")).await;
        assert_annotation(&store, "of-0.2.0", None).await;
        assert_annotation(&store, "new", None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn migration_completes_once_the_store_accepts_writes() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(&dir).await;
        create(&store, "old", None, None).await;

        let no_space = Alarm { member: Alarm::CLUSTER, kind: AlarmKind::NoSpace };
        store.set_alarm(no_space, true).await.unwrap();
        migrations::run(&store).await.unwrap_err();
        store.set_alarm(no_space, false).await.unwrap();
        migrations::retry(store.clone()).await;

        assert_annotation(&store, "old", Some("false")).await;
    }
}
