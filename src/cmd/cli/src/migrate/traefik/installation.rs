//! Finds the site's installation of Traefik, and the features that it turns on.
//!
//! The first of these applies:
//!
//! | Installation | Settings that are read | Not read |
//! |---|---|---|
//! | A Deployment or DaemonSet of Traefik's image | Its arguments | A configuration file, environment variables |
//! | A HelmChart | `valuesContent`, and that of its HelmChartConfig | `set`, `valuesSecrets` |
//! | A Flux HelmRelease | `values` | `valuesFrom` |
//! | Kustomize's `helmCharts` | `valuesInline`, and values files in the input | Other values files |
//! | An Argo CD Application | `helm.values`, `valuesObject`, and `valueFiles` in the input | `parameters`, the defaults of a wrapping chart |
//! | None of these | Traefik 3 in `kube-system`, with the HelmChartConfig `traefik` | The site's own installation, if k3s disables Traefik |
//!
//! A feature that the installation turns on causes no finding. If some settings could not be read, a missing feature is a warning instead of an
//! error. Chart 27 or older, or a `v2` image tag, causes one warning instead of an error for each route of Traefik 2.

use std::{
    fs,
    path::{Path, PathBuf},
};

use apimachinery::{
    json::{array_at, array_field, str_at, str_field, strs_field},
    structured::merge,
};
use serde_json::{Value, json};

use crate::migrate::{
    report::Subject,
    routes::TRAEFIK_GROUP,
    site::{Object, Site},
};

const CHART: &str = "traefik";
const K3S_NAMESPACE: &str = "kube-system";
const HELM_GROUP: &str = "helm.cattle.io";
/// The last major version of the chart that installs Traefik 2.
const LAST_V2_CHART: u32 = 27;

/// Returns the installation that an object describes, if any.
type Reader = fn(&Site, &Object) -> Option<Installation>;

#[derive(Default)]
pub struct Installation {
    /// The object that installs it. Without one, the chart is assumed to be installed as in k3s.
    pub source: Option<Subject>,
    pub namespace: String,
    /// Whether it has settings that are not in the input.
    pub is_partial: bool,
    release: String,
    chart_version: String,
    /// The chart's values. A workload's arguments and image tag are stored as the equivalent values.
    values: Value,
    /// The Pod labels of a workload. A chart has none here.
    workload_labels: Option<Value>,
}

/// A feature that is off by default.
pub struct Feature {
    /// The dotted path of the chart value that turns it on.
    pub value: String,
    /// The start of the flag that does so.
    flag: String,
}

impl Feature {
    pub fn entry_point(name: &str) -> Self {
        Self { value: format!("ports.{name}"), flag: format!("--entrypoints.{name}.address") }
    }

    /// Takes a key of Traefik's static configuration that the chart has under the same name.
    pub fn new(key: &str) -> Self {
        Self { value: key.to_owned(), flag: format!("--{}", key.trim_end_matches(".enabled")) }
    }
}

impl Installation {
    /// Returns the first installation. A workload has precedence, because it shows the result of all values.
    pub fn find(site: &Site, is_disabled_in_k3s: bool) -> Self {
        let readers: [Reader; 6] = [workload, helm_chart, flux, kustomize, argo_cd_chart, argo_cd];
        for read in readers {
            for object in site.objects.iter().chain(&site.kustomize_charts) {
                if let Some(found) = read(site, object) {
                    let namespace = non_empty_or(str_field(&found.values, "namespaceOverride"), &found.namespace);
                    return Self { source: Some(object.id.clone()), namespace: namespace.to_owned(), ..found };
                }
            }
        }

        let mut packaged = Self::chart(K3S_NAMESPACE, CHART, "");
        packaged.is_partial = is_disabled_in_k3s;
        if let Some(config) = site.find(HELM_GROUP, "HelmChartConfig", K3S_NAMESPACE, CHART) {
            packaged.source = Some(config.id.clone());
            packaged.add_helm_controller_values(config);
        }
        packaged
    }

    /// Returns Traefik's own resources among the chart value `extraObjects`.
    pub fn extra_objects(&self) -> impl Iterator<Item = Object> {
        let file = self.source.as_ref().map(|source| source.file.clone()).unwrap_or_default();
        let values = array_field(&self.values, "extraObjects").iter().filter(|value| value["metadata"].is_object());
        let objects = values.cloned().map(move |mut value| {
            let namespace = str_at(&value, "/metadata/namespace");
            if namespace.is_empty() || namespace.contains("{{") {
                value["metadata"]["namespace"] = self.namespace.as_str().into();
            }
            Object::new(value, file.clone())
        });
        objects.filter(|object| object.group == TRAEFIK_GROUP)
    }

    pub fn has(&self, feature: &Feature) -> bool {
        let value = feature.value.split('.').fold(&self.values, |parent, name| &parent[name]);
        let flag = feature.flag.to_ascii_lowercase();
        let has_flag = self.arguments().any(|argument| {
            argument
                .strip_prefix(&flag)
                .is_some_and(|rest| rest != "=false" && (rest.is_empty() || rest.starts_with(['=', '.'])))
        });
        has_flag || !matches!(value, Value::Null | Value::Bool(false))
    }

    pub fn has_entry_point(&self, name: &str) -> bool {
        self.has_chart_defaults() && matches!(name, "web" | "websecure") || self.has(&Feature::entry_point(name))
    }

    /// Whether an entry point listens on a container port.
    pub fn has_port(&self, port: &Value) -> bool {
        let ports = &self.values["ports"];
        let is_default = [("web", 8000), ("websecure", 8443)]
            .into_iter()
            .any(|(name, default)| ports[name]["port"].is_null() && *port == default);
        let suffix = format!(":{port}");
        let mut addresses = self.arguments().filter(|argument| argument.contains(".address="));

        is_default && self.has_chart_defaults()
            || addresses.any(|argument| argument.trim_end_matches("/tcp").ends_with(&suffix))
            || ports.as_object().into_iter().flatten().any(|(_, entry)| !port.is_null() && entry["port"] == *port)
    }

    pub fn has_udp(&self) -> bool {
        let mut ports = self.values["ports"].as_object().into_iter().flatten();
        ports.any(|(_, entry)| entry["protocol"] == "UDP")
            || self.arguments().any(|argument| argument.ends_with("/udp"))
    }

    /// Whether rules have the syntax of Traefik 2 by default.
    pub fn has_v2_rules(&self) -> bool {
        self.is_v2()
            || self.values["core"]["defaultRuleSyntax"] == "v2"
            || self.arguments().any(|argument| argument == "--core.defaultrulesyntax=v2")
    }

    /// Whether the image tag, or else the chart version, pins Traefik 2.
    pub fn is_v2(&self) -> bool {
        // YAML reads the tag 2.11 as a number.
        match major_version(self.values["image"]["tag"].to_string().trim_matches('"')) {
            Some(major) => major == 2,
            None => major_version(&self.chart_version).is_some_and(|major| major <= LAST_V2_CHART),
        }
    }

    /// Returns the name of the chart's IngressClass.
    pub fn ingress_class(&self) -> String {
        let name = self.name();
        let full_name =
            if self.release.contains(name) { self.release.clone() } else { format!("{}-{name}", self.release) };
        let full_name = non_empty_or(str_field(&self.values, "fullnameOverride"), &full_name);
        non_empty_or(str_at(&self.values, "/ingressClass/name"), full_name).to_owned()
    }

    /// Returns the value of `kubernetes.io/ingress.class` that a provider serves.
    pub fn annotation_class(&self, provider: &str) -> String {
        let flag = format!("--providers.{provider}.ingressclass=").to_ascii_lowercase();
        let argument = self.arguments().find_map(|argument| argument.strip_prefix(&flag).map(str::to_owned));
        let value = str_field(&self.values["providers"][provider], "ingressClass");
        argument.unwrap_or_else(|| non_empty_or(value, CHART).to_owned())
    }

    pub fn pod_labels(&self) -> Value {
        if let Some(labels) = &self.workload_labels {
            return labels.clone();
        }

        let instance = format!("{}-{}", self.release, self.namespace);
        let labels = json!({
            "app.kubernetes.io/name": self.name(),
            "app.kubernetes.io/instance": non_empty_or(str_field(&self.values, "instanceLabelOverride"), &instance),
            "app.kubernetes.io/managed-by": "Helm",
        });
        let further = [&self.values["commonLabels"], &self.values["deployment"]["podLabels"]];
        further.into_iter().filter(|map| map.is_object()).fold(labels, |labels, map| merge(None, &labels, map))
    }

    fn name(&self) -> &str {
        non_empty_or(str_field(&self.values, "nameOverride"), CHART)
    }

    /// A workload that has a configuration file is assumed to follow the chart.
    fn has_chart_defaults(&self) -> bool {
        self.workload_labels.is_none() || self.is_partial
    }

    /// Returns the flags in lower case, because Traefik ignores their case.
    fn arguments(&self) -> impl Iterator<Item = String> {
        strs_field(&self.values, "additionalArguments").map(str::to_ascii_lowercase)
    }

    fn chart(namespace: &str, release: &str, version: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            release: release.to_owned(),
            chart_version: version.to_owned(),
            values: json!({}),
            ..Self::default()
        }
    }

    /// Merges a mapping, or a string of YAML, over the previous values.
    fn add_values(&mut self, values: &Value) {
        match values {
            Value::Null => {}
            Value::Object(_) => self.values = merge(None, &self.values, values),
            Value::String(text) if text.trim().is_empty() => {}
            Value::String(text) => match yaml::from_str::<Value>(text) {
                Ok(parsed @ (Value::Null | Value::Object(_))) => self.add_values(&parsed),
                _ => self.is_partial = true,
            },
            _ => self.is_partial = true,
        }
    }

    /// Merges the only file in the input whose absolute path ends in `suffix`.
    fn add_values_file(&mut self, site: &Site, suffix: &Path) {
        let files = site.skipped.iter().filter_map(|skipped| fs::canonicalize(&skipped.file).ok());
        let matches: Vec<PathBuf> = files.filter(|file| file.ends_with(suffix) && file.is_file()).collect();
        if let [file] = matches.as_slice()
            && let Ok(text) = fs_utils::text::read(file)
        {
            self.add_values(&Value::String(text));
        } else {
            self.is_partial = true;
        }
    }

    /// Takes a HelmChart or a HelmChartConfig.
    fn add_helm_controller_values(&mut self, object: &Object) {
        let spec = object.spec();
        self.add_values(&spec["valuesContent"]);
        self.add_values(&spec["values"]);
        self.is_partial |= spec["set"].is_object() || !array_field(spec, "valuesSecrets").is_empty();
    }
}

fn workload(_: &Site, object: &Object) -> Option<Installation> {
    let template =
        object.pod_template().filter(|_| object.is("apps", "Deployment") || object.is("apps", "DaemonSet"))?;
    let (container, tag) = array_at(template, "/spec/containers").iter().find_map(|container| {
        let image = str_field(container, "image").split('@').next()?.rsplit('/').next()?;
        let (name, tag) = image.split_once(':').unwrap_or((image, ""));
        matches!(name, "traefik" | "mirrored-library-traefik").then_some((container, tag))
    })?;

    let arguments: Vec<&str> = strs_field(container, "command").chain(strs_field(container, "args")).collect();
    let mut installation = Installation::chart(&object.id.namespace, CHART, "");
    installation.values = json!({"additionalArguments": arguments, "image": {"tag": tag}});
    installation.workload_labels = Some(template["metadata"]["labels"].clone());
    // Without an entry point among the flags, the configuration is in a file or in the environment.
    let has_entry_points = installation.arguments().any(|argument| argument.starts_with("--entrypoints."));
    let has_file = installation.arguments().any(|argument| argument.starts_with("--configfile"));
    installation.is_partial = has_file || !has_entry_points;
    Some(installation)
}

fn helm_chart(site: &Site, object: &Object) -> Option<Installation> {
    let spec = object.spec();
    if !object.is(HELM_GROUP, "HelmChart") || !is_chart(str_field(spec, "chart")) {
        return None;
    }

    let Subject { namespace, name, .. } = &object.id;
    let target = non_empty_or(str_field(spec, "targetNamespace"), namespace);
    let mut installation = Installation::chart(target, name, str_field(spec, "version"));
    installation.add_helm_controller_values(object);
    if let Some(config) = site.find(HELM_GROUP, "HelmChartConfig", namespace, name) {
        installation.add_helm_controller_values(config);
    }
    Some(installation)
}

fn flux(site: &Site, object: &Object) -> Option<Installation> {
    if !object.is("helm.toolkit.fluxcd.io", "HelmRelease") {
        return None;
    }
    let spec = object.spec();
    let reference = str_at(spec, "/chartRef/name");
    let repository = site.all("source.toolkit.fluxcd.io", "OCIRepository").find(|found| found.id.name == reference);
    let (chart, version) = match repository {
        Some(repository) => (str_field(repository.spec(), "url"), str_at(repository.spec(), "/ref/tag")),
        None => (non_empty_or(str_at(spec, "/chart/spec/chart"), reference), str_at(spec, "/chart/spec/version")),
    };
    if !is_chart(chart) {
        return None;
    }

    let Subject { namespace, name, .. } = &object.id;
    let target = str_field(spec, "targetNamespace");
    let default_release = if target.is_empty() { name.clone() } else { format!("{target}-{name}") };
    let release = non_empty_or(str_field(spec, "releaseName"), &default_release);
    let mut installation = Installation::chart(non_empty_or(target, namespace), release, version);
    installation.add_values(&spec["values"]);
    installation.is_partial |= !array_field(spec, "valuesFrom").is_empty();
    Some(installation)
}

fn kustomize(site: &Site, object: &Object) -> Option<Installation> {
    let spec = object.spec();
    if !object.is("kustomize.config.k8s.io", "Kustomization") || spec["name"] != CHART {
        return None;
    }

    let namespace = non_empty_or(str_field(spec, "namespace"), &object.id.namespace);
    let release = non_empty_or(str_field(spec, "releaseName"), CHART);
    let mut installation = Installation::chart(namespace, release, str_field(spec, "version"));
    let add_file = |installation: &mut Installation, name: &str| {
        let path = Path::new(&object.id.file).join(name);
        installation.add_values_file(site, &fs::canonicalize(&path).unwrap_or(path));
    };
    if let Some(name) = spec["valuesFile"].as_str() {
        add_file(&mut installation, name);
    }
    installation.add_values(&spec["valuesInline"]);
    for name in strs_field(spec, "additionalValuesFiles") {
        add_file(&mut installation, name);
    }
    Some(installation)
}

/// An Application that names the chart has precedence over one that only has a directory of that name.
fn argo_cd_chart(site: &Site, object: &Object) -> Option<Installation> {
    argo_cd(site, object).filter(|_| argo_cd_sources(object).any(names_chart))
}

fn argo_cd_sources(application: &Object) -> impl Iterator<Item = &Value> {
    array_field(application.spec(), "sources").iter().chain([&application.spec()["source"]])
}

fn names_chart(source: &Value) -> bool {
    is_chart(str_field(source, "chart")) || is_chart(str_field(source, "repoURL"))
}

fn argo_cd(site: &Site, object: &Object) -> Option<Installation> {
    if !object.is("argoproj.io", "Application") {
        return None;
    }
    let spec = object.spec();
    let source = argo_cd_sources(object).find(|source| names_chart(source));
    // A directory of that name probably has a chart that depends on Traefik's.
    let is_wrapped = source.is_none();
    let source = source.or_else(|| argo_cd_sources(object).find(|source| is_chart(str_field(source, "path"))))?;

    let helm = &source["helm"];
    let namespace = non_empty_or(str_at(spec, "/destination/namespace"), "default");
    let release = non_empty_or(str_field(helm, "releaseName"), &object.id.name);
    let version = if is_wrapped { "" } else { str_field(source, "targetRevision") };
    let mut installation = Installation::chart(namespace, release, version);
    for name in strs_field(helm, "valueFiles") {
        // `$NAME/` is the root of another source's repository.
        let path = match name.split_once('/') {
            Some((reference, path)) if reference.starts_with('$') => PathBuf::from(path),
            _ => Path::new(non_empty_or(str_field(source, "path"), CHART).trim_start_matches("./")).join(name),
        };
        installation.add_values_file(site, &path);
    }
    installation.add_values(helm.get("valuesObject").unwrap_or(&helm["values"]));
    if is_wrapped {
        let nested = installation.values[CHART].clone();
        installation.add_values(&nested);
    }
    installation.is_partial |= is_wrapped || !array_field(helm, "parameters").is_empty();
    Some(installation)
}

/// Takes a chart's name, path or URL.
fn is_chart(reference: &str) -> bool {
    reference.trim_end_matches('/').rsplit('/').next() == Some(CHART)
}

/// Returns `None` for a range such as `>=20`, which pins no major version.
fn major_version(version: &str) -> Option<u32> {
    version.trim_start_matches(['v', '^', '~', '=']).split('.').next()?.parse().ok()
}

fn non_empty_or<'a>(value: &'a str, default: &'a str) -> &'a str {
    if value.is_empty() { default } else { value }
}
