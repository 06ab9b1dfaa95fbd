//! Names what a run takes from an existing app, by comparing its objects before and after.
//!
//! Each description is a verb phrase. It contains names and never values, which may be secret.

use std::collections::BTreeSet;

use k8s_openapi::api::{
    core::v1::{EnvVar, PodTemplateSpec, ServiceSpec},
    networking::v1::Ingress,
};
use kube::ResourceExt;
use pod_annotations::{
    SQLITE_SCHEMA, STARTUP_REQUEST, TRIGGERS,
    written_files::{TEMPORARY_FILES, WRITTEN_FILES},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::foreign_fields;
use crate::{
    app::{
        App,
        data::{Data, Location, Mount, annotations},
    },
    ingress::Served,
    linux_pod, migrations,
    revisions::RESTARTED_AT,
    secret,
    task::release,
    workload::{ASSETS_LABEL, Explicit, INGRESS_HOSTS, POD_NAME, SERVICE_HOSTS, VARIABLE_PREFIX},
    written_files::links,
};

/// kubectl and a site add these to the objects that they apply. They are not settings.
const BOOKKEEPING_ANNOTATIONS: [&str; 2] = ["kubectl.kubernetes.io/last-applied-configuration", "coracle.dev/source"];
/// Losing one of these loses no setting, or is reported otherwise.
const GENERATED_ANNOTATIONS: [&str; 4] = [RESTARTED_AT, STARTUP_REQUEST.key, TEMPORARY_FILES, links::ANNOTATION];
const RUNTIME_CONFIG_SETTING: &str =
    "the runtime configuration, with the stores and databases that it selects (--runtime-config)";

/// The objects of an app, or of all apps of a channel, as JSON. Each has its namespace.
#[derive(Default)]
pub struct Snapshot(pub Vec<Value>);

/// Describes the removals between two states of the app `name`. A count or port that is `explicit` is not one.
pub fn between(before: &Snapshot, after: &Snapshot, name: &str, explicit: Explicit) -> Vec<String> {
    if before.0.is_empty() {
        return Vec::new();
    }

    let mut removals = Vec::new();
    if let Some((old, new)) = before.template().zip(after.template()) {
        removals.extend(between_templates(&old, &new, name));
        if let Some((old, new)) = port(&old).zip(port(&new)).filter(|(old, new)| old != new && !explicit.port) {
            removals.push(format!("changes the port from {old} to {new} (--port)"));
        }
    }

    let template = |snapshot: &Snapshot| snapshot.get::<Value>("Deployment", "/spec/template");
    if let Some((old, new)) = template(before).zip(template(after)) {
        let old = linux_pod::without_own_fields(old);
        removals.extend(foreign_fields::removed(&old, &new, name).iter().map(|field| format!("removes {field}")));
    }

    // A manifest that leaves the scale to the cluster gets one replica.
    let replicas =
        |snapshot: &Snapshot| Some(snapshot.get::<Value>("Deployment", "/spec")?["replicas"].as_u64().unwrap_or(1));
    match (replicas(before), replicas(after)) {
        (Some(old), Some(new)) if new < old && !explicit.replicas && !after.has_autoscaler() => {
            removals.push(format!("reduces the replicas from {old} to {new} (--replicas)"));
        }
        (Some(_), None) => removals.push("replaces the Deployment and its revisions with a Job (--port)".to_owned()),
        (None, Some(_)) if before.template().is_some() && !explicit.port => {
            removals.push("replaces the Job with a Deployment (--job)".to_owned());
        }
        _ => {}
    }

    if before.has_autoscaler() && !after.has_autoscaler() {
        removals.push("removes the autoscaler (`autoscaling` in coracle.toml)".to_owned());
    }

    removals.extend(removed(&before.ingress_settings(), &after.ingress_settings()));
    removals.extend(between_services(before, after, explicit));
    removals
}

/// Describes those removals after which the app is reachable without its earlier restrictions. An Ingress may have had
/// authentication and TLS, a Service without a node port was private, and an app that lacks a secret may use a well-known default.
pub fn exposures(before: &Snapshot, after: &Snapshot, name: &str, explicit: Explicit) -> Vec<String> {
    let has_node_port = after.service_type().as_deref() == Some("NodePort");
    let mut exposures = Vec::new();
    if (has_node_port || after.uses_host_network()) && after.ingress_settings().is_empty() {
        exposures.extend(removed(&before.ingress_settings(), &BTreeSet::new()));
    }
    if has_node_port && before.service_type().as_deref() == Some("ClusterIP") {
        exposures.extend(between_services(before, after, explicit));
    }

    if let Some((old, new)) = before.template().zip(after.template()) {
        let secrets = env(&old).filter(|variable| is_secret(variable) && !secret::is_requirement(variable, name));
        let lost = secrets.filter(|secret| env(&new).all(|variable| variable.name != secret.name));
        exposures.extend(lost.map(|secret| format!("removes {}", secret_variable(&secret.name))));
    }
    exposures
}

/// Describes the removals between two Pod templates of the app `name`.
pub fn between_templates(old: &PodTemplateSpec, new: &PodTemplateSpec, name: &str) -> Vec<String> {
    let old_data = Data::of(old, name);
    let new_data = Data::of(new, name);
    let mut remaining = settings(new, &new_data, name);
    // A variable that has become a secret is still set.
    remaining.extend(env(new).filter(|variable| is_secret(variable)).map(|variable| plain_variable(&variable.name)));
    // So is a `--secret` that has become a required one.
    let required = env(new).filter(|variable| secret::is_requirement(variable, name));
    remaining.extend(required.map(|variable| secret_variable(&variable.name)));
    let mut removals: Vec<_> = removed(&settings(old, &old_data, name), &remaining).collect();
    removals.extend(moved_data(old, new, name));
    removals
}

/// Describes those removals between two Pod templates after which the app `name` no longer reaches some of its data.
pub fn data_left(old: &PodTemplateSpec, new: &PodTemplateSpec, name: &str) -> Vec<String> {
    let old_data = Data::of(old, name);
    let new_data = Data::of(new, name);
    let is_unmounted = |old: &&Mount| new_data.volumes.iter().all(|new| new.claim != old.claim);

    let mut settings = Vec::from_iter(old_data.volumes.iter().filter(is_unmounted).map(mount_setting));
    if old_data.runtime_config.is_some() && new_data.runtime_config.is_none() {
        settings.push(RUNTIME_CONFIG_SETTING.to_owned());
    }
    settings.iter().map(|setting| format!("removes {setting}")).chain(moved_data(old, new, name)).collect()
}

/// Describes each kind of data that gets another location.
fn moved_data(old: &PodTemplateSpec, new: &PodTemplateSpec, name: &str) -> Vec<String> {
    if let Some(switch) = target_switch(old, new) {
        return vec![switch.to_owned()];
    }

    let old_data = Data::of(old, name);
    let new_data = Data::of(new, name);
    let mut removals = links::left_behind(old, new, name);
    for ((kind, from), (_, to)) in old_data.locations().into_iter().zip(new_data.locations()) {
        let Some(from) = from.filter(|from| Some(*from) != to) else { continue };
        let to = to.map_or_else(|| "the container, which loses it on restart".to_owned(), Location::to_string);
        let value = match from {
            Location::Server(_) => "URL",
            _ => annotations(old).get(kind.annotation).map_or("cluster", String::as_str),
        };
        let volume = match from {
            Location::Claim { claim, .. } => old_data.volumes.iter().find(|mount| mount.claim == *claim),
            _ => None,
        };
        let volume = volume.map(|mount| format!("--volume {}:{} ", mount.claim, mount.path)).unwrap_or_default();
        removals.push(format!(
            "leaves the {} data in {from}, and uses {to} instead (to keep it, add {volume}--annotation {}={value})",
            kind.name, kind.annotation,
        ));
    }
    removals
}

/// Describes a change between the Linux target and any other image.
fn target_switch(old: &PodTemplateSpec, new: &PodTemplateSpec) -> Option<&'static str> {
    match [old, new].map(|template| linux_pod::is_linux_target(&json!(template))) {
        [false, true] => {
            Some("switches to the Linux target, which cannot read a Wasm app's databases and key-value store")
        }
        [true, false] => Some("leaves the Linux target, whose SQLite files a Wasm app does not read"),
        _ => None,
    }
}

impl Snapshot {
    /// Returns a field of the object of a kind.
    pub fn get<T: DeserializeOwned>(&self, kind: &str, pointer: &str) -> Option<T> {
        T::deserialize(self.0.iter().find(|object| object["kind"] == kind)?.pointer(pointer)?).ok()
    }

    /// Returns one object.
    pub fn find<T: DeserializeOwned>(&self, kind: &str, namespace: &str, name: &str) -> Option<T> {
        let mut objects = self.in_namespace(namespace);
        T::deserialize(objects.find(|object| object["kind"] == kind && object["metadata"]["name"] == name)?).ok()
    }

    /// Returns the objects of one app, which have its name.
    pub fn of_app(&self, namespace: &str, name: &str) -> Self {
        Self(self.in_namespace(namespace).filter(|object| object["metadata"]["name"] == name).cloned().collect())
    }

    pub(super) fn apps(&self, namespace: &str) -> impl Iterator<Item = App> {
        self.in_namespace(namespace).filter_map(App::from_object)
    }

    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |object| object["metadata"]["namespace"] == namespace)
    }

    fn has_autoscaler(&self) -> bool {
        self.0.iter().any(|object| object["kind"] == "HorizontalPodAutoscaler")
    }

    fn template(&self) -> Option<PodTemplateSpec> {
        ["Deployment", "Job"].into_iter().find_map(|kind| self.get(kind, "/spec/template"))
    }

    fn service_type(&self) -> Option<String> {
        Some(self.get::<ServiceSpec>("Service", "/spec")?.type_.unwrap_or_default())
    }

    fn uses_host_network(&self) -> bool {
        self.template().and_then(|template| template.spec?.host_network) == Some(true)
    }

    /// Includes what other tools have added to the Ingress, because it is deleted as a whole.
    fn ingress_settings(&self) -> BTreeSet<String> {
        let Some(ingress) = self.get::<Ingress>("Ingress", "") else { return BTreeSet::new() };
        let spec = ingress.spec.clone().unwrap_or_default();
        let has_tls = spec.tls.is_some() || Served::of(&ingress).is_some_and(|served| served.has_https());

        let annotations = ingress.annotations().keys().filter(|name| !BOOKKEEPING_ANNOTATIONS.contains(&name.as_str()));
        let mut settings: BTreeSet<_> = annotations.map(|name| format!("the Ingress annotation {name}")).collect();
        for rule in spec.rules.into_iter().flatten() {
            let host = rule.host.unwrap_or_else(|| "*".to_owned());
            let tls = if has_tls { " and its TLS" } else { "" };
            settings.insert(format!("the host name {host}{tls} (--host)"));

            let paths = rule.http.into_iter().flat_map(|http| http.paths).filter_map(|path| path.path);
            settings.extend(paths.filter(|path| path != "/").map(|path| format!("the route {host}{path}")));
        }
        settings
    }
}

fn between_services(before: &Snapshot, after: &Snapshot, explicit: Explicit) -> Option<String> {
    let removal = match (before.service_type().as_deref(), after.service_type().as_deref()) {
        (Some(_), None) if !after.uses_host_network() => "removes the Service",
        (Some("LoadBalancer"), new) if new != Some("LoadBalancer") => "removes the Service's load balancer",
        (None | Some("ClusterIP"), Some("NodePort")) if !explicit.node_port => {
            "opens a node port to everyone who can reach a node (--host or --port-forward avoids that)"
        }
        _ => return None,
    };
    Some(removal.to_owned())
}

fn removed<'a>(old: &'a BTreeSet<String>, new: &'a BTreeSet<String>) -> impl Iterator<Item = String> {
    old.difference(new).map(|setting| format!("removes {setting}"))
}

/// Returns the settings of a Pod template, each with its option. The locations of data are compared separately.
fn settings(template: &PodTemplateSpec, data: &Data, app: &str) -> BTreeSet<String> {
    let mut settings = BTreeSet::new();
    // A secret of `coracle secret` stays set when it is no longer required.
    for variable in env(template).filter(|variable| !secret::is_requirement(variable, app)) {
        let is_generated = [INGRESS_HOSTS, SERVICE_HOSTS].contains(&variable.name.as_str())
            || (variable.name == POD_NAME && variable.value_from.is_some());
        if is_secret(variable) {
            settings.insert(secret_variable(&variable.name));
        } else if !is_generated {
            settings.insert(plain_variable(&variable.name));
        }
    }

    let is_location = |name: &str| data.locations().iter().any(|(kind, _)| kind.annotation == name);
    let names = annotations(template)
        .keys()
        .filter(|name| !is_location(name) && !GENERATED_ANNOTATIONS.contains(&name.as_str()));
    settings.extend(names.map(|name| match name.as_str() {
        key if key == migrations::ANNOTATION.0 => "the migrations (--migrations)".to_owned(),
        WRITTEN_FILES => "the protection of the files that the app writes (coracle.toml)".to_owned(),
        release::ANNOTATION => "the release command (--release-command)".to_owned(),
        key if key == TRIGGERS.key => format!("the annotation {name} (--annotation, or `triggers` in coracle.toml)"),
        key if key == SQLITE_SCHEMA.key => "the schema file (--sqlite-schema)".to_owned(),
        _ => format!("the annotation {name} (--annotation)"),
    }));
    settings.extend(data.volumes.iter().map(mount_setting));

    let spec = template.spec.as_ref();
    let container = spec.and_then(|spec| spec.containers.first());
    let limits = container.and_then(|container| container.resources.as_ref()?.limits.as_ref());
    let labels = template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
    let flags = [
        (container.is_some_and(|container| container.args.is_some()), "the arguments (after --)"),
        (
            container.and_then(|container| container.startup_probe.as_ref()?.http_get.as_ref()).is_some(),
            "the health check (--health)",
        ),
        (limits.is_some_and(|limits| limits.contains_key("memory")), "the memory limit (--memory)"),
        (limits.is_some_and(|limits| limits.contains_key("cpu")), "the CPU limit (--cpu)"),
        (labels.is_some_and(|labels| labels.contains_key(ASSETS_LABEL)), "the static files (--assets)"),
        (data.runtime_config.is_some(), RUNTIME_CONFIG_SETTING),
        (spec.is_some_and(|spec| spec.host_network == Some(true)), "access to the node's network (--host-network)"),
    ];
    settings.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, setting)| setting.to_owned()));
    settings
}

fn mount_setting(mount: &Mount) -> String {
    format!("the mount {}:{} (--volume)", mount.claim, mount.path)
}

fn is_secret(variable: &EnvVar) -> bool {
    variable.value_from.as_ref().is_some_and(|source| source.secret_key_ref.is_some())
}

fn secret_variable(name: &str) -> String {
    format!("the secret {name} (--secret)")
}

fn plain_variable(name: &str) -> String {
    match name.strip_prefix(VARIABLE_PREFIX) {
        Some(variable) => format!("the variable {} (--variable, or --env {name})", variable.to_ascii_lowercase()),
        None => format!("the environment variable {name} (--env)"),
    }
}

fn env(template: &PodTemplateSpec) -> impl Iterator<Item = &EnvVar> {
    template.spec.iter().flat_map(|spec| &spec.containers).flat_map(|container| container.env.iter().flatten())
}

fn port(template: &PodTemplateSpec) -> Option<i32> {
    Some(template.spec.as_ref()?.containers.first()?.ports.as_ref()?.first()?.container_port)
}
