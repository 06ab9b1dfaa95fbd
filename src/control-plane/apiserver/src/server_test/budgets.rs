//! The size and memory limits of one request.

use super::*;
use crate::endpoints::protobuf;

const VOLUMES: &str = "/api/v1/persistentvolumes";

async fn post(cluster: &Cluster, path: &str, object: &Value) -> http::Response<Body> {
    let request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    cluster.send(&admin(), request.body(Body::from(object.to_string())).unwrap()).await
}

async fn get(cluster: &Cluster, path: &str, accept: &str) -> Vec<bytes::Bytes> {
    let request = Request::get(path).header(header::ACCEPT, accept).body(Body::empty()).unwrap();
    let response = cluster.send(&admin(), request).await;
    assert_eq!(response.status(), StatusCode::OK, "{accept}");
    response.into_body().into_data_stream().map(Result::unwrap).collect().await
}

async fn json(response: http::Response<Body>) -> Value {
    serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn large_list_is_sent_in_small_chunks_in_every_encoding() {
    let cluster = Cluster::start().await;
    let mut items = Vec::new();
    for (number, bytes) in [1, 300_000, 65_000, 10, 200_000].into_iter().enumerate() {
        // In YAML, a last value with several line breaks ends the document.
        let last = json!({"z": "text\n\n"});
        let metadata = json!({"name": format!("c{number}"), "annotations": last});
        let created =
            post(&cluster, CONFIG_MAPS, &json!({"metadata": metadata, "data": {"a": "x".repeat(bytes)}})).await;
        let mut item = json(created).await;
        item.as_object_mut().unwrap().retain(|name, _| name != "kind" && name != "apiVersion");
        items.push(item);
    }

    let whole = async |query: &str, accept: &str| {
        let chunks = get(&cluster, &format!("{CONFIG_MAPS}{query}"), accept).await;
        assert!(chunks.len() > 5 && chunks.iter().all(|chunk| chunk.len() < 100_000), "{accept}");
        chunks.concat()
    };
    let list = whole("", "application/json").await;
    let expected: Value = serde_json::from_slice(&list).unwrap();
    assert_eq!(expected["items"], json!(items));

    let pretty = whole("?pretty=true", "application/json").await;
    assert_eq!(serde_json::from_slice::<Value>(&pretty).unwrap(), expected);
    assert_eq!(yaml::from_slice::<Value>(&whole("", "application/yaml").await).unwrap(), expected);

    // The second list uses the lengths that the first has cached.
    let transcoded = protobuf::transcode(StatusCode::OK, &list).into_body().collect().await.unwrap().to_bytes();
    for _ in 0..2 {
        assert!(whole("", protobuf::MEDIA_TYPE).await == transcoded);
    }

    let table =
        get(&cluster, &format!("{CONFIG_MAPS}?includeObject=Object"), "application/json;as=Table;g=meta.k8s.io;v=v1")
            .await;
    assert!(table.len() > 1);
    let table = table.concat();
    assert_eq!(serde_json::from_slice::<Value>(&table).unwrap()["rows"][4]["object"]["data"], items[4]["data"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_warnings_and_values_are_limited() {
    let cluster = Cluster::start().await;
    let create = async |containers: Vec<Value>| {
        let template = json!({"metadata": {"name": "t"}, "template": {"spec": {"containers": containers}}});
        post(&cluster, "/api/v1/namespaces/default/podtemplates?dryRun=All", &template).await
    };

    let ports = vec![json!({"containerPort": 80}); 3000];
    let warned = create(vec![json!({"name": "c", "image": "i", "ports": ports})]).await;
    assert_eq!(warned.status(), StatusCode::CREATED);
    assert_eq!(warned.headers().get_all(header::WARNING).iter().count(), 100);

    let invalid = json(create(vec![json!({}); 3000]).await).await;
    assert_eq!(invalid["details"]["causes"].as_array().unwrap().len(), 100);

    // The first exceeds the limit only with its defaults.
    for (containers, limit) in [(19_000, "100000 values"), (500_000, "120000 values")] {
        let status = json(create(vec![json!({}); containers]).await).await;
        assert!(status["code"] == 413 && status["message"].as_str().unwrap().ends_with(limit), "{status}");
    }
    let status = json(create(vec![json!({"name": "c", "image": "i", "args": vec![""; 20_000]})]).await).await;
    assert_eq!(status["message"], "Request entity too large: the object has more than 20000 list items");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_object_has_room_for_its_status_and_deletion() {
    let cluster = Cluster::start().await;
    let volume = |driver_bytes: usize| {
        let source = json!({"driver": "d".repeat(driver_bytes)});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"}, "flexVolume": source});
        json!({"metadata": {"name": format!("v{driver_bytes}"), "finalizers": ["example.com/hold"]}, "spec": spec})
    };

    // Bisect for the largest volume that is accepted.
    let mut accepted = 1 << 20;
    let mut rejected = storage::MAX_REQUEST_BYTES;
    while accepted + 1 < rejected {
        let bytes = usize::midpoint(accepted, rejected);
        match post(&cluster, VOLUMES, &volume(bytes)).await.status() {
            StatusCode::CREATED => accepted = bytes,
            StatusCode::PAYLOAD_TOO_LARGE => rejected = bytes,
            other => panic!("{other}"),
        }
    }

    let path = format!("{VOLUMES}/v{accepted}");
    let (_, mut largest) = cluster.call("GET", &path, None).await;
    largest["status"]["message"] = "m".repeat(10_000).into();
    assert_eq!(cluster.call("PUT", &format!("{path}/status"), Some(largest)).await.0, StatusCode::OK);

    let (code, terminating) = cluster.call("DELETE", &path, None).await;
    assert_eq!(code, StatusCode::OK);
    assert!(terminating["metadata"]["deletionTimestamp"].is_string());
    cluster.stop().await;
}
