//! The objects of a SpinApp. Their names, labels and selectors are those of spin-operator, so that it can take them over.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use pod_annotations::{SQLITE, sqlite};
use serde_json::{Value, json};

use super::types::{AppSpec, DeploymentConfig, RuntimeConfig};

pub const RUNTIME_CONFIG_KEY: &str = "runtime-config.toml";
const RUNTIME_CONFIG_PATH: &str = "/runtime-config.toml";
const NAME_LABEL: &str = "core.spinkube.dev/app-name";
/// Rolls the Pods when the generated Secret changes, because they read it once.
const CONFIG_VERSION_ANNOTATION: &str = "coracle.dev/runtime-config-version";
const PORT: u16 = 80;
const PORT_NAME: &str = "http-app";

/// A spec that only its owner can fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSpec {
    #[error("replicas cannot be set when autoscaling is enabled")]
    ReplicasWithAutoscaling,
    #[error("runtimeConfig.loadFromSecret cannot be combined with other fields of runtimeConfig")]
    TwoRuntimeConfigs,
    #[error("invocationLimits.{0}: the only limit is memory, which is a positive quantity")]
    InvocationLimit(String),
}

/// The Secret that holds the application's backends.
pub struct GeneratedSecret {
    pub name: String,
    pub resource_version: String,
}

pub fn service(name: &str, app: &AppSpec) -> Value {
    json!({
        "metadata": {"labels": {NAME_LABEL: name}, "annotations": app.service_annotations},
        "spec": {"selector": {status_label(name): "ready"}, "ports": [{"port": PORT, "protocol": "TCP", "targetPort": PORT_NAME}]},
    })
}

pub fn deployment(
    name: &str,
    app: &AppSpec,
    executor: &DeploymentConfig,
    generated: Option<GeneratedSecret>,
) -> Result<Value, InvalidSpec> {
    let selector = BTreeMap::from([(NAME_LABEL.to_owned(), name.to_owned()), (status_label(name), "ready".to_owned())]);
    let mut labels = app.pod_labels.clone();
    labels.extend(selector.clone());

    let mut annotations = app.pod_annotations.clone();
    let config_secret = match (generated, &app.runtime_config.load_from_secret) {
        (None, given) => given.clone(),
        (Some(generated), given) if given.is_empty() => {
            annotations.insert(CONFIG_VERSION_ANNOTATION.to_owned(), generated.resource_version);
            generated.name
        }
        (Some(_), _) => return Err(InvalidSpec::TwoRuntimeConfigs),
    };

    let template = json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": pod_spec(name, app, executor, &config_secret)?});
    let mut spec = json!({"selector": {"matchLabels": selector}, "template": template});
    match (app.enable_autoscaling, app.replicas) {
        (false, replicas) => spec["replicas"] = replicas.unwrap_or(1).into(),
        (true, None | Some(0)) => {}
        (true, Some(_)) => return Err(InvalidSpec::ReplicasWithAutoscaling),
    }
    Ok(json!({"metadata": {"labels": {NAME_LABEL: name}, "annotations": app.deployment_annotations}, "spec": spec}))
}

/// Returns the location of the SQLite databases for an app that does not name one. `deployment` is the existing one, whose Pods must
/// neither roll out nor change their databases. A directory is not kept, because its volume may have been removed with it.
pub fn default_sqlite(deployment: Option<&Value>) -> Option<&str> {
    match deployment.map(|it| it["spec"]["template"]["metadata"]["annotations"][SQLITE.key].as_str()) {
        Some(None) => None,
        Some(Some(location)) if sqlite::is_replicated(location) => Some(location),
        Some(Some(_)) | None => Some(sqlite::CLUSTER),
    }
}

fn pod_spec(name: &str, app: &AppSpec, executor: &DeploymentConfig, config_secret: &str) -> Result<Value, InvalidSpec> {
    let mut volumes = app.volumes.clone();
    let mut mounts = app.volume_mounts.clone();
    let files = [
        ("spin-runtime-config", config_secret, RUNTIME_CONFIG_KEY, RUNTIME_CONFIG_PATH),
        ("spin-ca", &executor.ca_cert_secret, "ca-certificates.crt", "/etc/ssl/certs/ca-certificates.crt"),
    ];
    for (volume, secret, key, path) in files.into_iter().filter(|(_, secret, ..)| !secret.is_empty()) {
        volumes.push(json!({"name": volume, "secret": {"secretName": secret, "items": [{"key": key, "path": key}]}}));
        mounts.push(json!({"name": volume, "mountPath": path, "subPath": key, "readOnly": true}));
    }

    let mut container = json!({
        "name": name,
        "image": executor.spin_image.as_ref().unwrap_or(&app.image),
        "ports": [{"name": PORT_NAME, "containerPort": PORT, "protocol": "TCP"}],
        "env": env(app, executor)?,
        "resources": app.resources,
        "volumeMounts": mounts,
    });
    for (kind, check) in &app.checks {
        let mut probe = json!(check.timing);
        probe["httpGet"] = json!(check.http_get);
        probe["httpGet"]["port"] = PORT.into();
        container[format!("{kind}Probe")] = probe;
    }
    if executor.spin_image.is_some() {
        let address = listen_address();
        let mut args = vec!["up", "--listen", &address, "-f", &app.image];
        args.extend(
            (!config_secret.is_empty()).then_some(["--runtime-config-file", RUNTIME_CONFIG_PATH]).into_iter().flatten(),
        );
        args.extend(app.components.iter().flat_map(|id| ["--component-id", id]));
        container["args"] = json!(args);
    } else {
        container["command"] = json!(["/"]);
    }

    let account = if app.service_account_name.is_empty() { "default" } else { &app.service_account_name };
    let mut spec = json!({"containers": [container], "volumes": volumes, "imagePullSecrets": app.image_pull_secrets, "serviceAccountName": account});
    if let Some(class) = &executor.runtime_class_name {
        spec["runtimeClassName"] = json!(class);
    }
    Ok(spec)
}

fn env(app: &AppSpec, executor: &DeploymentConfig) -> Result<Vec<Value>, InvalidSpec> {
    let literal = |name: &str, value: &str| json!({"name": name, "value": value});
    let mut env = Vec::new();
    for variable in &app.variables {
        let name = format!("SPIN_VARIABLE_{}", variable.name.to_uppercase());
        env.push(match &variable.value_from {
            Some(source) => json!({"name": name, "valueFrom": source}),
            None => literal(&name, &variable.value),
        });
    }

    env.push(literal("SPIN_HTTP_LISTEN_ADDR", &listen_address()));
    env.extend(executor.otel.iter().map(|(name, value)| literal(&format!("OTEL_{}", name.to_uppercase()), value)));
    for (resource, limit) in &app.invocation_limits {
        let bytes = Quantity::from_json(&json!(limit)).ok().filter(|bytes| resource == "memory" && bytes.sign() > 0);
        let bytes = bytes.ok_or_else(|| InvalidSpec::InvocationLimit(resource.clone()))?;
        env.push(literal("SPIN_MAX_INSTANCE_MEMORY", &bytes.value().to_string()));
    }
    if !app.components.is_empty() {
        env.push(literal("SPIN_COMPONENTS_TO_RETAIN", &app.components.join(",")));
    }
    Ok(env)
}

/// Renders `runtime-config.toml` from options whose values are resolved. It is empty without backends.
pub fn runtime_config(config: &RuntimeConfig) -> String {
    // TOML's basic strings are JSON's, except that they forbid DEL.
    let quote = |text: &str| json!(text).to_string().replace('\u{7f}', "\\u007F");
    let stores = config.key_value_stores.iter().map(|store| (format!("key_value_store.{}", quote(&store.name)), store));
    let databases =
        config.sqlite_databases.iter().map(|database| (format!("sqlite_database.{}", quote(&database.name)), database));
    let llm = config.llm_compute.iter().map(|llm| ("llm_compute".to_owned(), llm));

    let mut text = String::new();
    for (table, backend) in stores.chain(databases).chain(llm) {
        text += &format!("[{table}]\ntype = {}\n", quote(&backend.r#type));
        text.extend(
            backend.options.iter().map(|option| format!("{} = {}\n", quote(&option.name), quote(&option.value))),
        );
    }
    text
}

/// Mirrors the Deployment's status.
pub fn status(name: &str, executor: &str, deployment: &Value) -> Value {
    let conditions = deployment["conditions"].as_array().into_iter().flatten().map(|condition| {
        let fields = ["type", "status", "reason", "message", "lastTransitionTime"];
        fields.into_iter().filter_map(|field| Some((field, condition.get(field)?.clone()))).collect::<Value>()
    });
    json!({
        "activeScheduler": executor,
        "conditions": conditions.collect::<Value>(),
        "deploymentName": name,
        "serviceName": name,
        "readyReplicas": deployment["readyReplicas"].as_i64().unwrap_or(0),
        "replicas": deployment["replicas"].as_i64().unwrap_or(0),
        "selector": format!("{NAME_LABEL}={name}"),
    })
}

fn status_label(name: &str) -> String {
    format!("core.spinkube.dev/app.{name}.status")
}

fn listen_address() -> String {
    format!("0.0.0.0:{PORT}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(spec: Value) -> Result<Value, InvalidSpec> {
        deployment("shop", &serde_json::from_value(spec).expect("a spec"), &DeploymentConfig::default(), None)
    }

    #[test]
    fn autoscaled_app_leaves_replicas_to_the_autoscaler() {
        assert_eq!(plan(json!({"enableAutoscaling": true})).expect("valid")["spec"].get("replicas"), None);
        assert_eq!(plan(json!({"enableAutoscaling": true, "replicas": 2})), Err(InvalidSpec::ReplicasWithAutoscaling));
    }

    fn deployed(annotations: Value) -> Value {
        json!({"spec": {"template": {"metadata": {"annotations": annotations}}}})
    }

    #[test]
    fn new_app_gets_replicated_databases() {
        assert_eq!(default_sqlite(None), Some("cluster"));
    }

    #[test]
    fn existing_app_keeps_its_databases() {
        assert_eq!(default_sqlite(Some(&deployed(Value::Null))), None);
        for location in ["cluster", "cluster:shared"] {
            assert_eq!(default_sqlite(Some(&deployed(json!({SQLITE.key: location})))), Some(location));
        }
    }

    #[test]
    fn removed_directory_is_replaced_by_replicated_databases() {
        assert_eq!(default_sqlite(Some(&deployed(json!({SQLITE.key: "/data"})))), Some("cluster"));
    }

    #[test]
    fn unknown_invocation_limit_is_rejected() {
        assert_eq!(plan(json!({"invocationLimits": {"cpu": "1"}})), Err(InvalidSpec::InvocationLimit("cpu".into())));
    }

    #[test]
    fn option_values_stay_strings_in_toml() {
        let config = json!({"keyValueStores": [{"name": "a.b", "type": "redis", "options": [{"name": "url", "value": "\"\n[x]"}]}]});
        let text = runtime_config(&serde_json::from_value(config).expect("a config"));

        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [r#"[key_value_store."a.b"]"#, r#"type = "redis""#, r#""url" = "\"\n[x]""#]
        );
    }
}
