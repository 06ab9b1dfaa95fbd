use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

fn now() -> Time {
    Time("2024-01-01T00:00:00Z".parse().expect("a time"))
}

fn later(seconds: i64) -> Time {
    Time(now().0 + SignedDuration::from_secs(seconds))
}

fn deployment(overrides: Value) -> Deployment {
    let mut deployment = json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "d", "generation": 1},
        "spec": {
            "replicas": 4, "progressDeadlineSeconds": 600, "revisionHistoryLimit": 10,
            "selector": {"matchLabels": {"app": "w"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
            "template": {"metadata": {"labels": {"app": "w"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}},
        },
    });
    json_patch::merge(&mut deployment, &overrides);
    from_value(deployment).expect("a Deployment")
}

fn image(name: &str) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": name}]}}}})
}

/// A simulated cluster with one Deployment, a fake ReplicaSet controller and a fake kubelet.
struct Cluster {
    deployment: Deployment,
    sets: Vec<ReplicaSet>,
    log: Vec<String>,
    now: Time,
    writes: usize,
}

impl Cluster {
    fn new(deployment: Deployment) -> Self {
        Self { deployment, sets: Vec::new(), log: Vec::new(), now: now(), writes: 0 }
    }

    /// Reconciles the Deployment once and returns whether anything changed.
    fn reconcile(&mut self) -> bool {
        let sets = self.sets.iter().cloned().map(Arc::new).collect();
        let running = self.sets.iter().filter(|set| set.status.as_ref().is_some_and(|status| status.replicas > 0));
        let running = running.filter_map(|set| set.metadata.uid.clone()).collect();
        let Plan { steps, mut status, revision, .. } =
            plan(ObservedState { deployment: &self.deployment, sets, running, now: self.now.clone() });
        let mut changed = !steps.is_empty();
        for step in steps {
            self.apply(step);
        }

        status::fill_timestamps(&mut status, &self.now);
        changed |= self.deployment.status.as_ref() != Some(&status);
        self.deployment.status = Some(status);
        if let Some(revision) = revision {
            let annotations = self.deployment.metadata.annotations.get_or_insert_default();
            changed |= annotations.insert(REVISION.to_owned(), revision.clone()) != Some(revision);
        }
        changed
    }

    fn apply(&mut self, step: Step) {
        self.writes += 1;
        match step {
            Step::Create(mut set) => {
                let name = set.metadata.name.clone().expect("ReplicaSet has a name");
                assert!(self.sets.iter().all(|set| set.metadata.name.as_ref() != Some(&name)), "{name} already exists");
                set.metadata.uid = Some(name);
                set.metadata.generation = Some(1);
                let age = i64::try_from(self.sets.len()).expect("fits in i64");
                set.metadata.creation_timestamp = Some(later(age));
                self.log.push(format!("create {}", replicas(&set)));
                self.sets.push(*set);
            }
            Step::Update { set, scaled } => {
                let existing = self.sets.iter_mut().find(|existing| existing.metadata.name == set.metadata.name);
                let existing = existing.expect("updated ReplicaSet exists");
                existing.metadata.annotations.clone_from(&set.metadata.annotations);
                existing.spec.clone_from(&set.spec);
                let revision = sets::revision(&set);
                self.log.extend(scaled.map(|(from, to)| format!("{revision}: {from}→{to}")));
            }
            Step::Delete(set) => {
                self.log.push(format!("delete {}", sets::revision(&set)));
                self.sets.retain(|existing| existing.metadata.name != set.metadata.name);
            }
        }
    }

    /// Gives each ReplicaSet all its Pods, with at most `ready(set)` of them ready.
    fn sync_pods(&mut self, ready: impl Fn(&ReplicaSet) -> i32) {
        for set in &mut self.sets {
            let (count, ready) = (replicas(set), ready(set).min(replicas(set)));
            let non_zero = |count: i32| Some(count).filter(|count| *count != 0);
            set.status = Some(ReplicaSetStatus {
                replicas: count,
                ready_replicas: non_zero(ready),
                available_replicas: non_zero(ready),
                terminating_replicas: Some(0),
                observed_generation: set.metadata.generation,
                ..Default::default()
            });
        }
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let changed = self.reconcile();
            self.sync_pods(replicas);
            if !changed && !self.reconcile() {
                return;
            }
        }
        panic!("rollout did not converge: {:?}", self.log);
    }

    fn change(&mut self, overrides: Value) {
        let mut deployment = serde_json::to_value(&self.deployment).expect("encoding succeeds");
        json_patch::merge(&mut deployment, &overrides);
        self.deployment = from_value(deployment).expect("a Deployment");
        self.deployment.metadata.generation = self.deployment.metadata.generation.map(|generation| generation + 1);
        self.log.clear();
    }

    fn condition(&self, type_: &str) -> (String, String, String) {
        let status = self.deployment.status.as_ref().expect("status is set");
        let condition = status.conditions.iter().flatten().find(|condition| condition.type_ == type_).expect(type_);
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        (condition.status.clone(), text(&condition.reason), text(&condition.message))
    }

    fn sizes(&self) -> Vec<i32> {
        self.sets.iter().map(replicas).collect()
    }
}

use k8s_openapi::api::apps::v1::ReplicaSetStatus;

#[test]
fn new_deployment_creates_replica_set_and_reports_progress() {
    let mut cluster = Cluster::new(deployment(json!({"metadata": {"annotations": {"team": "a"}}})));
    cluster.reconcile();
    assert_eq!(cluster.log, ["create 4"]);
    let set = &cluster.sets[0];
    let hash =
        set.spec.as_ref().expect("a spec").selector.match_labels.as_ref().expect("labels")[TEMPLATE_HASH].clone();
    assert_eq!(set.metadata.name, Some(format!("web-{hash}")));

    let annotations = json!({"team": "a", REVISION: "1", DESIRED_REPLICAS: "4", MAX_REPLICAS: "5"});
    assert_eq!(serde_json::to_value(&set.metadata.annotations).expect("encoding succeeds"), annotations);
    assert_eq!(cluster.condition("Progressing").1, "NewReplicaSetCreated");
    assert_eq!(cluster.condition("Available").1, "MinimumReplicasUnavailable");

    let name = set.metadata.name.clone().expect("a name");
    cluster.sync_pods(|_| 2);
    cluster.reconcile();
    let progressing =
        ("True".to_owned(), "ReplicaSetUpdated".to_owned(), format!("ReplicaSet \"{name}\" is progressing."));
    assert_eq!(cluster.condition("Progressing"), progressing);

    cluster.settle();
    let message = format!("ReplicaSet \"{name}\" has successfully progressed.");
    assert_eq!(cluster.condition("Progressing"), ("True".to_owned(), "NewReplicaSetAvailable".to_owned(), message));
    assert_eq!(cluster.condition("Available").1, "MinimumReplicasAvailable");

    let writes = cluster.writes;
    assert!(!cluster.reconcile(), "a complete Deployment needs no writes");
    assert_eq!(cluster.writes, writes);
}

#[test]
fn rolling_update_is_gradual_and_rollback_reuses_old_replica_set() {
    let mut cluster = Cluster::new(deployment(json!({"spec": {"replicas": 3}})));
    cluster.settle();
    cluster.change(image("v2"));
    cluster.settle();
    assert_eq!(cluster.log, ["create 1", "1: 3→2", "2: 1→2", "1: 2→1", "2: 2→3", "1: 1→0"]);
    assert_eq!(cluster.deployment.metadata.annotations.as_ref().expect("annotations")[REVISION], "2");

    cluster.change(image("v1"));
    cluster.settle();
    assert_eq!(cluster.sizes(), [3, 0], "the first ReplicaSet is reused");
    assert_eq!((sets::revision(&cluster.sets[0]), sets::revision(&cluster.sets[1])), (3, 2));

    let annotations = cluster.sets[0].metadata.annotations.as_ref();
    assert_eq!(sets::annotation(annotations, sets::REVISION_HISTORY), Some("1"));
}

#[test]
fn recreate_never_runs_two_templates_at_once() {
    let strategy = json!({"spec": {"replicas": 3, "strategy": {"type": "Recreate", "rollingUpdate": null}}});
    let mut cluster = Cluster::new(deployment(strategy));
    cluster.settle();
    cluster.change(image("v2"));
    cluster.reconcile();
    assert_eq!(cluster.log, ["1: 3→0"]);

    cluster.reconcile();
    assert_eq!(cluster.sizes(), [0], "the old pods are still running");
    cluster.settle();
    assert_eq!(cluster.log, ["1: 3→0", "create 3"]);

    let max_replicas = sets::annotation(cluster.sets[1].metadata.annotations.as_ref(), MAX_REPLICAS);
    assert_eq!(max_replicas, Some("3"));
}

#[test]
fn stalled_rollout_times_out_and_recovers() {
    let mut cluster = Cluster::new(deployment(json!({"spec": {"progressDeadlineSeconds": 5}})));
    cluster.settle();
    cluster.change(image("bad"));
    let bad = |set: &ReplicaSet| if sets::revision(set) == 2 { 0 } else { replicas(set) };
    for _ in 0..5 {
        cluster.reconcile();
        cluster.sync_pods(bad);
    }

    assert_eq!(cluster.sizes(), [3, 2], "one pod unavailable and one surged");
    cluster.now = later(7);
    cluster.reconcile();
    let (status, reason, message) = cluster.condition("Progressing");
    assert_eq!((status.as_str(), reason.as_str()), ("False", "ProgressDeadlineExceeded"));
    assert!(message.ends_with("has timed out progressing."), "{message}");
    assert_eq!(cluster.condition("Available").0, "True");

    cluster.change(image("v3"));
    cluster.settle();
    assert_eq!(cluster.sizes(), [0, 0, 4]);
    assert_eq!(cluster.condition("Progressing").1, "NewReplicaSetAvailable");
}

#[test]
fn old_replica_sets_are_pruned_to_history_limit() {
    let mut cluster = Cluster::new(deployment(json!({"spec": {"revisionHistoryLimit": 1}})));
    for version in ["v1", "v2", "v3", "v4"] {
        cluster.change(image(version));
        cluster.settle();
    }
    assert_eq!(cluster.log.last().map(String::as_str), Some("delete 2"));
    assert_eq!(cluster.sets.iter().map(sets::revision).collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn paused_deployment_scales_but_does_not_roll_out() {
    let mut cluster = Cluster::new(deployment(json!({})));
    cluster.settle();
    cluster.change(json!({"spec": {"paused": true, "replicas": 6}}));
    cluster.change(image("v2"));
    cluster.settle();
    assert_eq!(cluster.sizes(), [6]);
    assert_eq!(cluster.condition("Progressing").2, "Deployment is paused");

    cluster.change(json!({"spec": {"paused": false}}));
    cluster.reconcile();
    assert_eq!(cluster.sizes().len(), 2);
    cluster.settle();
    assert_eq!(cluster.sizes(), [0, 6]);
}

#[test]
fn scaling_during_rollout_is_proportional() {
    // ReplicaSet sizes (newest last), maxSurge, old replicas, new replicas, and the sizes that kube-controller-manager
    // produces.
    type Case<'a> = (&'a [i32], i32, i32, i32, &'a [i32]);

    let cases: &[Case<'_>] = &[
        (&[5, 5], 0, 10, 12, &[6, 6]),
        (&[5, 5], 0, 10, 5, &[2, 3]),
        (&[8, 2], 0, 10, 5, &[4, 1]),
        (&[5, 3, 2], 0, 10, 12, &[6, 4, 2]),
        (&[10], 0, 10, 12, &[12]),
        (&[8, 4], 2, 10, 0, &[0, 0]),
    ];

    for (sizes, surge, before, after, expected) in cases {
        let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1}});
        let original = deployment(json!({"spec": {"replicas": before, "strategy": strategy}}));
        let mut cluster = Cluster::new(original);
        for (index, size) in sizes.iter().enumerate() {
            cluster.change(image(&format!("v{index}")));
            let mut rollout = Cluster::new(cluster.deployment.clone());
            rollout.reconcile();
            let mut set = rollout.sets.remove(0);
            set.spec.get_or_insert_default().replicas = Some(*size);
            set.metadata.creation_timestamp = Some(later(i64::try_from(index).expect("fits in i64")));
            cluster.sets.push(set);
        }

        cluster.sync_pods(|_| 0);
        cluster.change(json!({"spec": {"replicas": after}}));
        cluster.reconcile();
        assert_eq!(cluster.sizes(), *expected, "{sizes:?} of {before} to {after}");
    }
}

#[test]
fn replica_failure_condition_is_propagated() {
    let mut cluster = Cluster::new(deployment(json!({})));
    cluster.reconcile();
    cluster.sync_pods(|_| 0);
    let failure = json!([{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "quota"}]);
    let status = cluster.sets[0].status.as_mut().expect("status is set");
    status.conditions = from_value(failure).expect("conditions");
    cluster.reconcile();
    assert_eq!(cluster.condition("ReplicaFailure").2, "quota");
    cluster.settle();
    let status = cluster.deployment.status.expect("status is set");
    assert!(status.conditions.iter().flatten().all(|condition| condition.type_ != "ReplicaFailure"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn rollout_respects_limits_and_completes(
        desired_replicas in 1_i32..12, surge in 0_i32..5, unavailable in 0_i32..5, ready_increments in prop::collection::vec(0_i32..6, 1..40),
    ) {
        prop_assume!(surge + unavailable > 0);
        let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
        let mut cluster = Cluster::new(deployment(json!({"spec": {"replicas": desired_replicas, "strategy": strategy}})));
        cluster.settle();
        cluster.change(image("v2"));

        let min_available = desired_replicas - unavailable.min(desired_replicas);
        for increment in ready_increments {
            cluster.reconcile();
            let ready = |set: &ReplicaSet| {
                if sets::revision(set) == 2 { sets::available(set) + increment } else { replicas(set) }
            };
            cluster.sync_pods(ready);
            prop_assert!(sets::sum(&cluster.sets, replicas) <= desired_replicas + surge, "{:?}", cluster.log);
            prop_assert!(sets::sum(&cluster.sets, sets::available) >= min_available, "{:?}", cluster.log);
        }

        cluster.settle();
        prop_assert_eq!(cluster.sizes(), vec![0, desired_replicas]);
    }
}
