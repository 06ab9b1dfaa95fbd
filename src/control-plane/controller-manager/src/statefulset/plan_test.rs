use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

fn set(overrides: Value) -> StatefulSet {
    let mut set = json!({
        "metadata": {"name": "db", "namespace": "default", "uid": "s", "generation": 1},
        "spec": {
            "replicas": 3, "serviceName": "db", "selector": {"matchLabels": {"app": "w"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "template": {"metadata": {"labels": {"app": "w"}}, "spec": {"containers": [{"name": "c"}]}},
        },
    });
    json_patch::merge(&mut set, &overrides);
    from_value(set).expect("a StatefulSet")
}

fn revision(name: &str) -> Revision {
    let template =
        json!({"metadata": {"labels": {"app": "w"}}, "spec": {"containers": [{"name": "c", "image": name}]}});
    Revision { name: name.to_owned(), template: from_value(template).expect("a template") }
}

/// Builds a Pod from its ordinal, revision and state: `ready`, `unready`, `pending`, `failed` or `terminating`.
fn pod(ordinal: i32, revision_name: &str, state: &str) -> Arc<Pod> {
    let mut pod = identity::pod(&set(json!({})), &revision(revision_name).template, revision_name, ordinal);
    let (phase, ready) = match state {
        "ready" | "terminating" => ("Running", "True"),
        "pending" => ("Pending", "False"),
        "failed" => ("Failed", "False"),
        _ => ("Running", "False"),
    };
    pod.status =
        from_value(json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]})).expect("a status");
    if state == "terminating" {
        pod.metadata.deletion_timestamp = from_value(json!("2024-01-01T00:00:00Z")).expect("a time");
    }
    Arc::new(pod)
}

fn planned(set: &StatefulSet, pods: &[Arc<Pod>]) -> Vec<String> {
    let current = revision("old");
    let update = revision("new");
    let now = "2024-01-01T00:00:00Z".parse().expect("a time");
    let observed = ObservedState { set, pods, current: &current, update: &update, now };
    let text = |step: &Step| match step {
        Step::Create(ordinal, pod) => format!("create {ordinal} {}", identity::revision(pod)),
        Step::Delete(pod) => format!("delete {}", identity::ordinal(set, pod).expect("numbered")),
        Step::Sync(ordinal, _) => format!("keep {ordinal}"),
    };
    steps(&observed).iter().map(text).collect()
}

/// Description, StatefulSet overrides, its Pods and the expected steps.
type Case<'a> = (&'a str, Value, &'a [(i32, &'a str, &'a str)], &'a [&'a str]);

#[test]
fn pods_are_created_scaled_and_updated_in_order() {
    let parallel = json!({"spec": {"podManagementPolicy": "Parallel"}});
    let partition = |partition: i32| json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": partition}}}});
    let on_delete = json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}});
    let two_at_a_time = json!({"spec": {"podManagementPolicy": "Parallel",
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": 2}}}});
    let cases: &[Case<'_>] = &[
        ("creates lowest ordinal first", json!({}), &[], &["create 0 new"]),
        ("creates next pod once previous is ready", json!({}), &[(0, "new", "ready")], &["create 1 new"]),
        ("waits for unready pod", json!({}), &[(0, "new", "unready")], &[]),
        ("waits for terminating pod", json!({}), &[(0, "new", "terminating")], &[]),
        (
            "parallel policy creates all pods",
            parallel.clone(),
            &[(1, "new", "unready")],
            &["create 0 new", "create 2 new"],
        ),
        ("failed pod is replaced", json!({}), &[(0, "new", "failed")], &["delete 0"]),
        ("pod below partition uses old revision", partition(2), &[(0, "old", "ready")], &["create 1 old"]),
        (
            "scale-down deletes highest ordinal first",
            json!({"spec": {"replicas": 1}}),
            &[(0, "new", "ready"), (1, "new", "ready"), (2, "new", "ready")],
            &["delete 2"],
        ),
        (
            "scale-down waits for terminating pod",
            json!({"spec": {"replicas": 1}}),
            &[(0, "new", "ready"), (1, "new", "ready"), (2, "new", "terminating")],
            &[],
        ),
        (
            "scale-down deletes first unhealthy pod",
            json!({"spec": {"replicas": 1}}),
            &[(0, "new", "ready"), (1, "new", "unready")],
            &["delete 1"],
        ),
        (
            "scale-down waits for unready replica",
            json!({"spec": {"replicas": 1}}),
            &[(0, "new", "unready"), (1, "new", "ready")],
            &[],
        ),
        (
            "parallel policy deletes all excess pods",
            json!({"spec": {"replicas": 1, "podManagementPolicy": "Parallel"}}),
            &[(0, "new", "ready"), (1, "new", "ready"), (2, "new", "unready")],
            &["delete 2", "delete 1"],
        ),
        (
            "rollout starts at highest ordinal",
            json!({}),
            &[(0, "old", "ready"), (1, "old", "ready"), (2, "old", "ready")],
            &["delete 2"],
        ),
        (
            "rollout stops at partition",
            partition(2),
            &[(0, "old", "ready"), (1, "old", "ready"), (2, "new", "ready")],
            &[],
        ),
        ("OnDelete strategy", on_delete, &[(0, "old", "ready"), (1, "old", "ready"), (2, "old", "ready")], &[]),
        (
            "two at a time",
            two_at_a_time.clone(),
            &[(0, "old", "ready"), (1, "old", "ready"), (2, "old", "ready")],
            &["delete 2", "delete 1"],
        ),
        (
            "unavailable pod uses up the budget",
            two_at_a_time,
            &[(0, "old", "unready"), (1, "old", "ready"), (2, "old", "ready")],
            &["delete 2", "delete 0"],
        ),
        (
            "terminating StatefulSet does nothing",
            json!({"metadata": {"deletionTimestamp": "2024-01-01T00:00:00Z"}}),
            &[],
            &[],
        ),
    ];
    for (description, overrides, pods, expected) in cases {
        let pods: Vec<_> = pods.iter().map(|(ordinal, revision, state)| pod(*ordinal, revision, state)).collect();
        assert_eq!(planned(&set(overrides.clone()), &pods), *expected, "{description}");
    }
}

#[test]
fn pod_has_stable_name_labels_and_claim_volumes_first() {
    let set = set(json!({"spec": {"ordinals": {"start": 5}, "volumeClaimTemplates": [
        {"metadata": {"name": "data", "labels": {"a": "b"}}, "spec": {"storageClassName": "fast"}}]}}));
    let mut template = revision("new").template;
    template.spec.get_or_insert_default().volumes =
        from_value(json!([{"name": "data", "emptyDir": {}}, {"name": "tmp", "emptyDir": {}}])).expect("volumes");
    let pod = serde_json::to_value(identity::pod(&set, &template, "new", 7)).expect("encoding succeeds");
    assert_eq!(pod["metadata"]["name"], "db-7");

    assert_eq!(
        pod["spec"]["volumes"],
        json!([
        {"name": "data", "persistentVolumeClaim": {"claimName": "data-db-7"}}, {"name": "tmp", "emptyDir": {}}])
    );
    assert_eq!((&pod["spec"]["hostname"], &pod["spec"]["subdomain"]), (&json!("db-7"), &json!("db")));
    assert_eq!(
        pod["metadata"]["labels"],
        json!({"app": "w", identity::POD_NAME: "db-7", identity::POD_INDEX: "7",
        identity::REVISION: "new"})
    );

    let claims = identity::claims(&set, 7);
    assert_eq!(
        serde_json::to_value(&claims[0].1.metadata.labels).expect("encoding succeeds"),
        json!({"a": "b", "app": "w"})
    );
}

#[test]
fn claim_owners_follow_retention_policy() {
    let owners = |deleted: &str, scaled: &str, ordinal: i32| {
        let policy = json!({"whenDeleted": deleted, "whenScaled": scaled});
        let owners =
            identity::claim_owners(&set(json!({"spec": {"persistentVolumeClaimRetentionPolicy": policy}})), ordinal);
        (owners.set, owners.pod)
    };
    assert_eq!(owners("Retain", "Retain", 9), (false, false));
    assert_eq!((owners("Delete", "Retain", 0), owners("Delete", "Retain", 9)), ((true, false), (true, false)));
    assert_eq!((owners("Retain", "Delete", 0), owners("Retain", "Delete", 9)), ((false, false), (false, true)));
    assert_eq!((owners("Delete", "Delete", 0), owners("Delete", "Delete", 9)), ((true, false), (false, true)));
}

#[test]
fn rollout_completes_when_all_replicas_are_updated_and_ready() {
    let status_of = |pods: &[Arc<Pod>]| {
        let current = revision("old");
        let update = revision("new");
        let now = "2024-01-01T00:00:00Z".parse().expect("a time");
        let status = status(&ObservedState { set: &set(json!({})), pods, current: &current, update: &update, now }, 0);
        serde_json::to_value(status).expect("encoding succeeds")
    };
    let half = status_of(&[pod(0, "old", "ready"), pod(1, "new", "ready"), pod(2, "new", "pending")]);
    assert_eq!(
        half,
        json!({"observedGeneration": 1, "replicas": 3, "readyReplicas": 2, "availableReplicas": 2,
        "currentReplicas": 1, "updatedReplicas": 2, "currentRevision": "old", "updateRevision": "new", "collisionCount": 0})
    );

    let all = status_of(&[0, 1, 2].map(|ordinal| pod(ordinal, "new", "ready")));
    assert_eq!((&all["currentRevision"], &all["currentReplicas"]), (&json!("new"), &json!(3)));
}

#[test]
fn update_revision_is_found_renumbered_or_created() {
    let stored = |name: &str, number: i64| -> Arc<ControllerRevision> {
        let data = history::data_of(&revision(name).template);
        let stored = json!({"metadata": {"name": name}, "revision": number, "data": data});
        Arc::new(from_value(stored).expect("a ControllerRevision"))
    };
    let sorted = [stored("a", 1), stored("b", 2)];
    assert!(
        matches!(find_update_revision(&revision("b").template, &sorted), UpdateRevision::Latest(found) if history::name(&found) == "b")
    );
    assert!(
        matches!(find_update_revision(&revision("a").template, &sorted), UpdateRevision::Renumber(found, 3) if history::name(&found) == "a")
    );
    assert!(matches!(find_update_revision(&revision("c").template, &sorted), UpdateRevision::New(3)));
}

#[test]
fn pvc_is_controlled_by_the_set_unless_it_has_another_controller() {
    let owner = |kind, name, uid, controller| json!({"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": uid, "controller": controller, "blockOwnerDeletion": true});
    let desired = |owners: Value| {
        let claim = from_value(json!({"metadata": {"ownerReferences": owners}})).expect("a PVC");
        let policy = identity::ClaimOwners { set: true, pod: false };
        json!(identity::desired_owners(&claim, &set(json!({})), &pod(0, "new", "ready"), policy))
    };

    let [controller, non_controller] = [true, false].map(|controller| owner("StatefulSet", "db", "s", controller));
    let other = owner("Deployment", "other", "o", true);
    assert_eq!(desired(json!([controller])), Value::Null);
    assert_eq!(desired(json!([non_controller])), json!([controller]));
    assert_eq!(desired(json!([other])), Value::Null);
    assert_eq!(desired(json!([other, non_controller])), json!([other]));
}

proptest! {
    #[test]
    fn ordered_policy_changes_at_most_one_pod_and_never_skips_unready_one(
        desired in 0_i32..5,
        states in prop::collection::vec(prop::sample::select(vec!["none", "ready", "unready", "pending", "terminating"]), 6),
        old in prop::collection::vec(any::<bool>(), 6),
    ) {
        let set = set(json!({"spec": {"replicas": desired}}));
        let pods: Vec<_> = (0..6).zip(states.iter().zip(&old)).filter(|(_, (state, _))| **state != "none")
            .map(|(ordinal, (state, old))| pod(ordinal, if *old { "old" } else { "new" }, state)).collect();
        let steps = planned(&set, &pods);
        prop_assert!(steps.len() <= 1, "{steps:?}");

        let is_ready = |ordinal: i32| usize::try_from(ordinal).is_ok_and(|index| states[index] == "ready");
        if let Some(created) = steps.first().and_then(|step| step.strip_prefix("create ")) {
            let ordinal: i32 = created.split(' ').next().and_then(|text| text.parse().ok()).expect("a number");
            prop_assert!((0..ordinal).all(is_ready), "{steps:?}");
        }

        if steps.iter().any(|step| step.starts_with("delete")) {
            prop_assert!((0..desired).all(is_ready), "{steps:?}");
        }
    }
}
