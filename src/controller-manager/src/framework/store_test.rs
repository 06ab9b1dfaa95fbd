use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

fn object(name: &str, version: u64, overrides: Value) -> Arc<ConfigMap> {
    let mut metadata =
        json!({"name": name, "namespace": "default", "uid": name, "resourceVersion": version.to_string()});
    json_patch::merge(&mut metadata, &overrides);
    Arc::new(ConfigMap { metadata: from_value(metadata).expect("ObjectMeta"), ..ConfigMap::default() })
}

fn time() -> Time {
    Time("2024-01-01T00:00:00Z".parse().expect("a time"))
}

#[test]
fn indexes_track_namespace_controller_and_labels() {
    let mut store = Store::new();
    let owner =
        json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]});
    store.applied(object("a", 1, owner));
    store.applied(object("b", 2, json!({})));
    store.add_index(
        "color",
        Box::new(|map: &ConfigMap| {
            map.metadata.labels.iter().flat_map(|labels| labels.get("color").cloned()).collect()
        }),
    );

    store.applied(object("c", 3, json!({"labels": {"color": "red"}})));
    let names = |store: &Store<ConfigMap>, index: &str, value: &str| {
        store.by_index(index, value).iter().filter_map(|map| map.metadata.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(&store, NAMESPACE, "default"), ["a", "b", "c"]);
    assert_eq!(
        (names(&store, CONTROLLER, "u"), names(&store, ORPHAN, "default")),
        (vec!["a".to_owned()], vec!["b".to_owned(), "c".to_owned()])
    );

    store.applied(object("c", 4, json!({"labels": {"color": "blue"}})));
    assert!(names(&store, "color", "red").is_empty());
    assert_eq!(names(&store, "color", "blue"), ["c"]);
    store.deleted(&object("a", 5, json!({})));
    assert!(names(&store, CONTROLLER, "u").is_empty());
}

#[test]
fn deleted_object_stays_terminating_until_watch_confirms() {
    let mut store = Store::new();
    let key = Key::new("default", "a");
    let is_terminating =
        |store: &Store<ConfigMap>| store.get(&key).map(|map| map.metadata.deletion_timestamp.is_some());
    store.applied(object("a", 1, json!({})));
    assert!(store.observe_delete(&key, "another", time()).is_none(), "a different UID is ignored");
    assert!(store.observe_delete(&key, "a", time()).is_some());

    store.applied(object("a", 2, json!({"labels": {"written": "before"}})));
    assert_eq!(is_terminating(&store), Some(true), "an older update does not clear the deletion");
    store.applied(object("a", 3, json!({"deletionTimestamp": "2024-01-01T00:00:09Z"})));
    store.deleted(&object("a", 4, json!({})));
    assert_eq!(is_terminating(&store), None);
    store.applied(object("a", 5, json!({})));
    assert_eq!(is_terminating(&store), Some(false), "a re-created object is not terminating");
}

/// A write at the API server, or a delivery to the store.
#[derive(Debug, Clone)]
enum Step {
    /// Creates or updates an object, or deletes it if it exists and `delete` is set. The writer may be any client.
    Write { name: usize, delete: bool },
    /// The watch delivers its next event.
    Watch,
    /// The response to the write with this index arrives.
    Response(usize),
    /// The watch expires and the reflector relists.
    List,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0_usize..3, prop::bool::weighted(0.3)).prop_map(|(name, delete)| Step::Write { name, delete }),
        4 => Just(Step::Watch),
        3 => (0_usize..40).prop_map(Step::Response),
        1 => Just(Step::List),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    #[test]
    fn store_reads_its_writes_and_converges_in_any_delivery_order(steps in steps()) {
        let mut store = Store::<ConfigMap>::new();
        // Every write as (resource version, name, is deletion).
        let mut log: Vec<(u64, usize, bool)> = Vec::new();
        let mut delivered = 0;
        let build = |name: usize, version: u64| object(&name.to_string(), version, json!({}));

        let state = |log: &[(u64, usize, bool)], upto: usize| -> BTreeMap<usize, u64> {
            let mut state = BTreeMap::new();
            for (version, name, deleted) in &log[..upto] {
                if *deleted { state.remove(name); } else { state.insert(*name, *version); }
            }
            state
        };

        for step in steps {
            match step {
                Step::Write { name, delete } => {
                    let delete = delete && state(&log, log.len()).contains_key(&name);
                    log.push((u64::try_from(log.len()).expect("fits in u64") + 1, name, delete));
                }
                Step::Watch if delivered < log.len() => {
                    let (version, name, deleted) = log[delivered];
                    delivered += 1;
                    if deleted { store.deleted(&build(name, version)); } else { store.applied(build(name, version)); }
                }
                Step::Response(at) if at < log.len() && !log[at].2 => {
                    let (version, name, _) = log[at];
                    store.observe_write(build(name, version));
                    let seen = store.get(&Key::new("default", name.to_string())).map(|map| super::version(&*map));
                    let deleted_since = log[at..delivered.max(at)].iter().any(|(_, other, deleted)| *other == name && *deleted);
                    prop_assert!(deleted_since || seen >= Some(version), "{seen:?} after the response {version}");
                }
                Step::List => {
                    delivered = log.len();
                    let objects = state(&log, delivered).into_iter().map(|(name, version)| build(name, version)).collect();
                    store.replaced(objects, u64::try_from(delivered).expect("fits in u64"));
                }
                Step::Watch | Step::Response(_) => {}
            }
        }

        for (version, name, deleted) in &log[delivered..] {
            if *deleted { store.deleted(&build(*name, *version)); } else { store.applied(build(*name, *version)); }
        }

        let seen: BTreeMap<usize, u64> = store.all().iter().map(|map| {
            let ObjectMeta { name, .. } = &map.metadata;
            (name.as_ref().and_then(|name| name.parse().ok()).expect("a number"), super::version(&**map))
        }).collect();
        prop_assert_eq!(seen, state(&log, log.len()));
        prop_assert_eq!(store.by_index(NAMESPACE, "default").len(), store.len());
    }
}
