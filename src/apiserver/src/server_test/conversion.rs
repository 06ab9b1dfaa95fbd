//! Conversion between served and storage versions.

use parking_lot::Mutex;

use super::{
    webhooks::{admit, serve},
    *,
};

/// The object name and target version of each conversion.
type Calls = Arc<Mutex<Vec<(String, String)>>>;

/// Converts between `address` in v1 and `host` and `port` in v2. Fails for objects named `bad`.
fn convert(calls: &Calls, review: &Value) -> Value {
    let request = &review["request"];
    let desired = request["desiredAPIVersion"].as_str().unwrap();
    let mut result = json!({"status": "Success"});
    let convert = |object: &Value| {
        let mut object = object.clone();
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        if name == "bad" {
            result = json!({"status": "Failure", "message": "not this one"});
        }

        calls.lock().push((name, desired.to_owned()));
        let spec = &object["spec"];
        object["spec"] = if desired == "example.test/v2" {
            let (host, port) = spec["address"].as_str().unwrap().split_once(':').unwrap();
            json!({"host": host, "port": port.parse::<u16>().unwrap()})
        } else {
            json!({"address": format!("{}:{}", spec["host"].as_str().unwrap(), spec["port"])})
        };
        object["apiVersion"] = desired.into();
        object["metadata"]["labels"]["made"] = "yes".into();

        // The server must discard this change.
        object["metadata"]["generation"] = json!(77);
        object
    };
    let objects: Vec<Value> = request["objects"].as_array().unwrap().iter().map(convert).collect();
    json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1",
        "response": {"uid": request["uid"], "convertedObjects": objects, "result": result}})
}

fn crd(url: &str, bundle: &str, stored: &str) -> Value {
    let version = |name: &str, spec: Value, more: Value| {
        let schema = json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": spec}, "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}});
        let mut version = json!({"name": name, "served": true, "storage": name == stored, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema}});
        version.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        version
    };

    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "places.example.test"},
        "spec": {"group": "example.test", "scope": "Namespaced", "names": {"plural": "places", "kind": "Place"},
            "conversion": {"strategy": "Webhook", "webhook": {
                "conversionReviewVersions": ["v2", "v1"], "clientConfig": {"url": url, "caBundle": bundle}}},
            "versions": [
                version("v1", json!({"address": {"type": "string"}}), json!({})),
                version("v2", json!({"host": {"type": "string"}, "port": {"type": "integer"}}),
                    json!({"selectableFields": [{"jsonPath": ".spec.host"}]})),
            ]},
    })
}

fn place_object(version: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("example.test/{version}"), "kind": "Place", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread")]
async fn conversion_webhook_converts_between_versions() {
    let cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let calls = Calls::default();
    let seen = calls.clone();
    let (url, bundle) = serve(dir.path(), move |review| convert(&seen, &review)).await;
    let (status, created) = cluster.call("POST", CRDS, Some(crd(&url, &bundle, "v1"))).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let [old, new] = ["v1", "v2"].map(|version| format!("/apis/example.test/{version}/namespaces/default/places"));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while cluster.call("GET", &new, None).await.0 != StatusCode::OK {
        assert!(tokio::time::Instant::now() < deadline, "the resource is served");
        tokio::task::yield_now().await;
    }

    // An object written in one version can be read in both.
    let home = place_object("v2", "home", json!({"host": "a", "port": 1}));
    let (status, created) = cluster.call("POST", &new, Some(home)).await;
    assert_eq!((status, &created["spec"]), (StatusCode::CREATED, &json!({"host": "a", "port": 1})), "{created}");
    assert_eq!(created["apiVersion"], "example.test/v2");
    let (_, read) = cluster.call("GET", &format!("{old}/home"), None).await;
    assert_eq!((&read["apiVersion"], &read["spec"]), (&json!("example.test/v1"), &json!({"address": "a:1"})));
    assert_eq!((&read["metadata"]["labels"]["made"], &read["metadata"]["generation"]), (&json!("yes"), &json!(1)));

    // Two watchers share a single conversion of an object written in the storage version.
    let watch = format!("{new}?watch=1&fieldSelector=spec.host%3Db");
    let added = |event: &Value| event["type"] == "ADDED" && event["object"]["spec"] == json!({"host": "b", "port": 2});
    let watches = futures::future::join(until(&cluster, &watch, added), until(&cluster, &watch, added));
    let (_, created) = futures::future::join(watches, async {
        let work = place_object("v1", "work", json!({"address": "b:2"}));
        cluster.call("POST", &old, Some(work)).await
    })
    .await;
    assert_eq!(created.0, StatusCode::CREATED, "{}", created.1);

    let (_, list) = cluster.call("GET", &new, None).await;
    let hosts: Vec<&Value> = list["items"].as_array().unwrap().iter().map(|item| &item["spec"]["host"]).collect();
    assert_eq!(hosts, ["a", "b"], "{list}");
    let converted = calls.lock().iter().filter(|(name, _)| name == "work").count();
    assert_eq!(converted, 1, "{:?}", calls.lock());

    // Patches apply to the version of the request.
    let (_, patched) = cluster.call("PATCH", &format!("{new}/work"), Some(json!({"spec": {"port": 3}}))).await;
    assert_eq!((&patched["spec"], &patched["metadata"]["generation"]), (&json!({"host": "b", "port": 3}), &json!(2)));
    let status = json!({"status": {"up": true}});
    let (_, patched) = cluster.call("PATCH", &format!("{new}/work/status"), Some(status)).await;
    assert_eq!(patched["status"]["up"], true, "{patched}");

    let applied = place_object("v2", "work", json!({"port": 4})).to_string().into_bytes();
    let apply = format!("{new}/work?fieldManager=me&force=true");
    let (code, applied) =
        cluster.call_as(&admin(), "PATCH", &apply, "application/apply-patch+yaml", Some(applied)).await;
    assert_eq!((code, &applied["spec"]), (StatusCode::OK, &json!({"host": "b", "port": 4})), "{applied}");
    let (_, mut read) = cluster.call("GET", &format!("{old}/work"), None).await;
    assert_eq!((&read["spec"], &read["status"]), (&json!({"address": "b:4"}), &json!({"up": true})));

    read["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    let (code, denial) = cluster.call("PUT", &format!("{old}/work"), Some(read)).await;
    let msg = "places.example.test \"work\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update";
    assert_eq!((code, denial["message"].as_str()), (StatusCode::UNPROCESSABLE_ENTITY, Some(msg)));

    // An object that fails conversion is still accessible in its storage version.
    let bad = place_object("v1", "bad", json!({"address": "c:5"}));
    assert_eq!(cluster.call("POST", &old, Some(bad)).await.0, StatusCode::CREATED);

    for path in [format!("{new}/bad"), new.clone()] {
        let (code, failure) = cluster.call("GET", &path, None).await;
        let msg = "conversion webhook for example.test/v1, Kind=Place failed: not this one";
        assert_eq!((code, failure["message"].as_str()), (StatusCode::INTERNAL_SERVER_ERROR, Some(msg)));
    }
    assert_eq!(cluster.call("DELETE", &format!("{old}/bad"), None).await.0, StatusCode::OK);

    // An admission webhook receives the version named in its rules.
    let (admission_url, admission_ca) = serve(dir.path(), admit).await;
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "w"}, "webhooks": [{"name": "w.example.test", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "clientConfig": {"url": admission_url, "caBundle": admission_ca},
            "rules": [{"operations": ["CREATE"], "apiGroups": ["example.test"], "apiVersions": ["v1"], "resources": ["places"]}]}]});
    let configurations = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    assert_eq!(cluster.call("POST", configurations, Some(configuration)).await.0, StatusCode::CREATED);

    let shop = place_object("v2", "shop", json!({"host": "e", "port": 7}));
    let (code, created) = cluster.call("POST", &new, Some(shop)).await;
    assert_eq!((code, &created["spec"]), (StatusCode::CREATED, &json!({"host": "e", "port": 7})), "{created}");
    assert_eq!(created["metadata"]["labels"]["seen"], "CREATE", "what the webhook changed is converted back");
    cluster.call("DELETE", &format!("{new}/shop"), None).await;
    cluster.call("DELETE", &format!("{configurations}/w"), None).await;

    // Changing the storage version does not migrate existing objects.
    let (_, mut current) = cluster.call("GET", &format!("{CRDS}/places.example.test"), None).await;
    current["spec"] = crd(&url, &bundle, "v2")["spec"].clone();
    let (code, changed) = cluster.call("PUT", &format!("{CRDS}/places.example.test"), Some(current)).await;
    assert_eq!(code, StatusCode::OK, "{changed}");

    let both = |event: &Value| event["object"]["status"]["storedVersions"] == json!(["v1", "v2"]);
    until(&cluster, &format!("{CRDS}?watch=1"), both).await;
    let cabin = place_object("v2", "cabin", json!({"host": "d", "port": 6}));
    assert_eq!(cluster.call("POST", &new, Some(cabin)).await.0, StatusCode::CREATED);

    let (_, list) = cluster.call("GET", &old, None).await;
    let addresses: Vec<&Value> =
        list["items"].as_array().unwrap().iter().map(|item| &item["spec"]["address"]).collect();
    assert_eq!(addresses, ["d:6", "a:1", "b:4"], "{list}");
    let (_, deleted) = cluster.call("DELETE", &format!("{new}/home"), None).await;
    assert_eq!(deleted["status"], "Success", "{deleted}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hpa_update_through_v1_preserves_v2_fields() {
    let cluster = Cluster::start().await;
    let [old, new] =
        ["v1", "v2"].map(|version| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers"));
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 5, "selectPolicy": "Disabled"}});
    let metric = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "5"}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let object = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": target, "metrics": [metric], "behavior": behavior}});
    let (status, created) = cluster.call("POST", &new, Some(object)).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let conditions = json!([{"type": "AbleToScale", "status": "True", "reason": "r", "message": "m"}]);
    let status = json!({"status": {"currentReplicas": 1, "desiredReplicas": 1, "conditions": conditions}});
    let (_, before) = cluster.call("PATCH", &format!("{new}/h/status"), Some(status)).await;
    let (_, mut v1_object) = cluster.call("GET", &format!("{old}/h"), None).await;
    v1_object["spec"]["maxReplicas"] = json!(4);
    let (status, changed) = cluster.call("PUT", &format!("{old}/h"), Some(v1_object)).await;
    assert_eq!(status, StatusCode::OK, "{changed}");

    let (_, mut after) = cluster.call("GET", &format!("{new}/h"), None).await;
    assert_eq!(after["spec"]["maxReplicas"], 4);
    after["spec"]["maxReplicas"] = json!(3);
    assert_eq!((&after["spec"], &after["status"]), (&before["spec"], &before["status"]));
    assert!(after["metadata"].get("annotations").is_none(), "{after}");
    cluster.stop().await;
}
