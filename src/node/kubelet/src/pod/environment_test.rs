use std::sync::Arc;

use kubelet_base::objects::Lookup;
use serde_json::{Value, json};

use super::*;
use crate::services::Services;

type Variables = Vec<(String, String)>;

/// Returns all variables that the container sees.
fn check(pod: Value, services: Vec<Value>) -> Result<Variables, EnvironmentError> {
    resolve(pod, services).map(|(services, own)| services.merged(&own))
}

fn resolve(pod: Value, all_services: Vec<Value>) -> Result<(ServiceEnv, Variables), EnvironmentError> {
    let pod: Pod = serde_json::from_value(pod).expect("a pod");
    let mut objects = PodObjects::default();
    let map = serde_json::from_value(json!({"data": {"mode": "fast", "x": "1"}})).expect("a config map");
    objects.config_maps.insert("settings".to_owned(), Lookup::Found(Arc::new(map)));
    let secret = serde_json::from_value(json!({"data": {"password": "aHVudGVyMg=="}})).expect("a secret");
    objects.secrets.insert("login".to_owned(), Lookup::Found(Arc::new(secret)));

    let services = Services::new(String::new());
    all_services.into_iter().for_each(|service| services.apply(&serde_json::from_value(service).expect("a service")));
    let services = services.variables(&pod).env.clone();
    let node =
        NodeInfo { name: "node-1".to_owned(), ips: vec!["127.0.0.1".to_owned()], allocatable: Default::default() };
    let ips = ["127.64.0.9".to_owned()];
    let volumes = PodVolumes::default();
    let sources = EnvSources { objects: &objects, volumes: &volumes, services: &services, node: &node, pod_ips: &ips };
    environment(&pod, &pod.containers()[0], &sources).map(|own| (services, own))
}

fn pod(container: Value) -> Value {
    let mut container = container;
    container["name"] = json!("c");
    json!({"metadata": {"name": "p", "namespace": "team", "uid": "u"},
           "spec": {"enableServiceLinks": false, "containers": [container]}})
}

fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    expected.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn all_sources_resolve_and_later_values_win() {
    let container = json!({
        "envFrom": [{"prefix": "P_", "configMapRef": {"name": "settings"}}, {"secretRef": {"name": "login"}}],
        "env": [
            {"name": "PLAIN", "value": "v"},
            {"name": "REF", "value": "$(PLAIN)-$(P_mode)-$(NONE)"},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "MODE", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "mode"}}},
            {"name": "PASS", "valueFrom": {"secretKeyRef": {"name": "login", "key": "password"}}},
            {"name": "GONE", "valueFrom": {"configMapKeyRef": {"name": "none", "key": "k", "optional": true}}},
            {"name": "PLAIN", "value": "w"},
            {"name": "EMPTY"},
        ]
    });

    let expected = pairs(&[
        ("P_mode", "fast"),
        ("P_x", "1"),
        ("password", "hunter2"),
        ("PLAIN", "w"),
        ("REF", "v-fast-$(NONE)"),
        ("IP", "127.64.0.9"),
        ("MODE", "fast"),
        ("PASS", "hunter2"),
        ("EMPTY", ""),
    ]);
    assert_eq!(check(pod(container), vec![]), Ok(expected));
}

#[test]
fn missing_references_use_upstream_messages() {
    for (source, message) in [
        (json!({"configMapKeyRef": {"name": "none", "key": "k"}}), "configmap \"none\" not found"),
        (
            json!({"configMapKeyRef": {"name": "settings", "key": "k"}}),
            "couldn't find key k in ConfigMap team/settings",
        ),
        (json!({"secretKeyRef": {"name": "login", "key": "k"}}), "couldn't find key k in Secret team/login"),
    ] {
        let error = check(pod(json!({"env": [{"name": "A", "valueFrom": source}]})), vec![]).expect_err("missing");
        assert_eq!(error.to_string(), message);
    }
}

#[test]
fn service_links_are_optional_except_for_kubernetes_service() {
    let service = |namespace: &str, name: &str, port: u16| {
        json!({"metadata": {"name": name, "namespace": namespace},
               "spec": {"clusterIP": "127.96.0.7", "ports": [{"name": "web", "port": port}]}})
    };
    let services = vec![
        service("default", "kubernetes", 443),
        service("team", "my-db", 5432),
        service("other", "hidden", 1),
        json!({"metadata": {"name": "headless", "namespace": "team"},
               "spec": {"clusterIP": "None", "ports": [{"port": 1}]}}),
    ];

    let names = |variables: Vec<(String, String)>| -> Vec<String> {
        variables.into_iter().filter(|(name, _)| name.ends_with("_HOST")).map(|(name, _)| name).collect()
    };
    let closed = check(pod(json!({})), services.clone()).expect("an environment");
    assert_eq!(names(closed), ["KUBERNETES_SERVICE_HOST"]);

    let mut open = pod(json!({}));
    open["spec"]["enableServiceLinks"] = json!(true);
    let open = check(open, services).expect("an environment");
    assert!(open.contains(&("MY_DB_PORT_5432_TCP".to_owned(), "tcp://127.96.0.7:5432".to_owned())));
    assert!(open.contains(&("MY_DB_SERVICE_PORT_WEB".to_owned(), "5432".to_owned())));
    assert_eq!(names(open), ["KUBERNETES_SERVICE_HOST", "MY_DB_SERVICE_HOST"]);
}

#[test]
fn own_variables_include_only_the_referenced_service_variables() {
    let service = json!({"metadata": {"name": "db", "namespace": "team"},
                         "spec": {"clusterIP": "127.96.0.7", "ports": [{"port": 5432}]}});
    let mut pod = pod(json!({
        "args": ["$(DB_SERVICE_PORT)", "$(DB_PORT)"],
        "env": [{"name": "URL", "value": "pg://$(DB_SERVICE_HOST)"}, {"name": "DB_PORT", "value": "own"}],
    }));
    pod["spec"]["enableServiceLinks"] = json!(true);

    let (_, own) = resolve(pod, vec![service]).expect("an environment");
    assert_eq!(own, pairs(&[("DB_SERVICE_PORT", "5432"), ("DB_PORT", "own"), ("URL", "pg://127.96.0.7")]));
}
