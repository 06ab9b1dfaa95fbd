//! Reads that the watch cache serves from bytes or from the store.

use super::*;

const EVENTS: &str = "/api/v1/namespaces/default/events";

impl Cluster {
    /// Evicts the whole history of a core resource.
    async fn evict_history(&self, resource: &str) {
        self.server.cacher().sync().await.unwrap();
        let cache = self.server.cacher().resource("", resource).unwrap();
        assert_eq!(cache.trim(tokio::time::Instant::now() + Duration::from_secs(3600)), None);
    }

    async fn open_watch(&self, path: &str) -> Body {
        self.send(&admin(), Request::get(path).body(Body::empty()).unwrap()).await.into_body()
    }

    async fn get_as(&self, path: &str, kind: &str) -> Value {
        let accept = format!("application/json;as={kind};v=v1;g=meta.k8s.io");
        let request = Request::get(path).header(header::ACCEPT, accept).body(Body::empty()).unwrap();
        serde_json::from_slice(&self.send(&admin(), request).await.into_body().collect().await.unwrap().to_bytes())
            .unwrap()
    }
}

/// Reads `count` watch events, each as its type and the object's name or the error's code.
async fn read_events(watch: &mut Body, count: usize) -> Vec<String> {
    let mut events = Vec::new();
    while events.len() < count {
        let chunk = watch.frame().await.expect("the watch is open").unwrap().into_data().unwrap();
        for event in serde_json::Deserializer::from_slice(&chunk).into_iter::<Value>().map(Result::unwrap) {
            let object = &event["object"];
            let subject = object["metadata"]["name"].as_str().map_or_else(|| object["code"].to_string(), str::to_owned);
            events.push(format!("{} {subject}", event["type"].as_str().unwrap()));
        }
    }
    events
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().unwrap().iter().map(|item| item["metadata"]["name"].as_str().unwrap()).collect()
}

fn event(name: &str, subject: &str, time: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": name}, "reason": "Test", "lastTimestamp": time,
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": subject}})
}

#[tokio::test(flavor = "multi_thread")]
async fn evicted_history_is_read_from_the_store_until_it_is_compacted() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        cluster.call("POST", CONFIG_MAPS, Some(config_map(name))).await;
    }
    let (_, first_page) = cluster.call("GET", &format!("{CONFIG_MAPS}?limit=1"), None).await;
    let text = |field: &str| first_page["metadata"][field].as_str().unwrap();
    let next_page = format!("{CONFIG_MAPS}?limit=1&continue={}", text("continue"));
    let watch = format!("{CONFIG_MAPS}?watch=true&labelSelector=app%3Dx&resourceVersion={}", text("resourceVersion"));
    let mut stalled = cluster.open_watch(&watch).await;

    cluster.call("DELETE", &format!("{CONFIG_MAPS}/b"), None).await;
    cluster.call("PATCH", &format!("{CONFIG_MAPS}/a"), Some(json!({"data": {"k": "w"}}))).await;
    cluster.call("PATCH", &format!("{CONFIG_MAPS}/c"), Some(json!({"metadata": {"labels": null}}))).await;
    cluster.server.cacher().sync().await.unwrap();
    let (_, from_history) = cluster.call("GET", &next_page, None).await;
    cluster.evict_history("configmaps").await;

    assert_eq!((names(&from_history), &from_history["metadata"]["remainingItemCount"]), (vec!["b"], &json!(1)));
    assert_eq!(cluster.call("GET", &next_page, None).await.1, from_history);
    let mut resumed = cluster.open_watch(&watch).await;
    for watch in [&mut stalled, &mut resumed] {
        assert_eq!(read_events(watch, 3).await, ["DELETED b", "MODIFIED a", "DELETED c"]);
    }
    cluster.call("POST", CONFIG_MAPS, Some(config_map("d"))).await;
    assert_eq!(read_events(&mut stalled, 1).await, ["ADDED d"]);

    cluster.store.compact(cluster.store.revision()).await.unwrap();
    assert_eq!(read_events(&mut cluster.open_watch(&watch).await, 1).await, ["ERROR 410"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_served_without_being_cached() {
    let cluster = Cluster::start().await;
    for (name, subject) in [("a", "p"), ("b", "q"), ("c", "p")] {
        let (status, body) = cluster.call("POST", EVENTS, Some(event(name, subject, "2026-01-01T00:00:00Z"))).await;
        assert_eq!(status, StatusCode::CREATED, "{body}");
    }
    cluster.evict_history("events").await;
    let cache = cluster.server.cacher().resource("", "events").unwrap();
    assert_eq!((cache.len(), Arc::strong_count(&cache.get("default/a").unwrap())), (3, 1));

    let selected = format!("{EVENTS}?fieldSelector=involvedObject.name%3Dp");
    let (_, page) = cluster.call("GET", &format!("{selected}&limit=1"), None).await;
    let token = page["metadata"]["continue"].as_str().unwrap();
    let (_, rest) = cluster.call("GET", &format!("{selected}&continue={token}"), None).await;
    assert_eq!((names(&page), names(&rest)), (vec!["a"], vec!["c"]));

    let mut watch = cluster.open_watch(&format!("{selected}&watch=true")).await;
    assert_eq!(cluster.call("PATCH", &format!("{EVENTS}/a"), Some(json!({"count": 2}))).await.1["count"], 2);
    assert_eq!(cluster.call("DELETE", &format!("{EVENTS}/c"), None).await.0, StatusCode::OK);
    assert_eq!(read_events(&mut watch, 4).await, ["ADDED a", "ADDED c", "MODIFIED a", "DELETED c"]);
    assert_eq!(cluster.call("GET", &format!("{EVENTS}/a"), None).await.1["count"], 2);
    assert_eq!(cache.len(), 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_and_partial_metadata_carry_the_complete_metadata() {
    let cluster = Cluster::start().await;
    let mut object = config_map("a");
    object["metadata"]["annotations"] = json!({"tricky": "\"metadata\":{\"managedFields\":[}"});
    let (_, object) = cluster.call("POST", CONFIG_MAPS, Some(object)).await;
    cluster.call("POST", CONFIG_MAPS, Some(config_map("b"))).await;
    assert!(object["metadata"]["managedFields"].is_array());
    let partial =
        json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"]});

    assert_eq!(cluster.get_as(CONFIG_MAPS, "PartialObjectMetadataList").await["items"][0], partial);
    let single = cluster.get_as(&format!("{CONFIG_MAPS}/a"), "Table").await;
    for (include, expected) in [("Metadata", &partial), ("Object", &object), ("None", &Value::Null)] {
        let table = cluster.get_as(&format!("{CONFIG_MAPS}?includeObject={include}"), "Table").await;
        let row = &table["rows"][0];
        assert_eq!((&row["object"], &row["cells"][0], &row["cells"][1]), (expected, &json!("a"), &json!(1)));
        assert_eq!(table["columnDefinitions"], single["columnDefinitions"]);
    }
    cluster.stop().await;
}
