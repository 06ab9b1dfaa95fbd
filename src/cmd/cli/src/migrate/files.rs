//! Reads the manifests in files and directories, such as a GitOps repository.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use apimachinery::{
    json::{array_field, str_at, str_field},
    kinds::{Registry, split_api_version},
};
use manifest_file::directory::{has_extension, is_hidden};
use regex::{Captures, Regex};
use serde_json::{Map, Value, json};

use super::{
    MigrateError, cluster, gitops,
    report::{Findings, Severity, Subject},
    routes,
    site::{Object, Site, Skipped},
};

const SOPS_MARKER: &str = "ENC[AES256_GCM,";

/// A variable of Flux or `envsubst`.
static VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\$\{([A-Za-z_][A-Za-z0-9_]*)[^{}]*\}").expect("a valid pattern"));
/// A field that only an API server sets. The parser removes it from the objects.
static RESOURCE_VERSION: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"resourceVersion"?: *["'][0-9]+["']"#).expect("a valid pattern"));

/// The settings that a file inherits from its parent directories.
#[derive(Clone, Default)]
struct Scope {
    /// The `namespace` of the nearest kustomization that has one.
    namespace: Option<String>,
    /// The labels that all kustomizations add to selectors.
    labels: Map<String, Value>,
    is_in_chart: bool,
}

#[derive(Default)]
struct Walk {
    /// Canonical paths, so that symlinks cause neither loops nor duplicates.
    visited: BTreeSet<PathBuf>,
    /// The canonical paths of Kustomize patches, which are incomplete objects.
    patches: BTreeSet<PathBuf>,
    files: Vec<(PathBuf, Scope)>,
    charts: Vec<Object>,
}

/// Fails only if one of `paths` does not exist. Other unreadable files become findings.
pub fn read(paths: &[PathBuf], findings: &mut Findings) -> Result<Site, MigrateError> {
    let mut walk = Walk::default();
    for path in paths {
        fs::metadata(path).map_err(MigrateError::read(path))?;
        walk.visit(path, &Scope::default(), findings);
    }

    let mut site = Site { kustomize_charts: walk.charts, ..Site::default() };
    for (path, scope) in &walk.files {
        let is_patch = fs::canonicalize(path).is_ok_and(|canonical| walk.patches.contains(&canonical));
        let skipped = if is_patch { Some("Kustomize patch") } else { add_file(path, scope, &mut site, findings) };
        site.skipped.extend(skipped.map(|reason| Skipped { file: path.display().to_string(), reason }));
    }

    site.objects.retain(|object| !object.is_exported || cluster::is_moved(object));
    gitops::set_default_namespaces(&mut site.objects);
    Ok(site)
}

impl Walk {
    fn visit(&mut self, path: &Path, scope: &Scope, findings: &mut Findings) {
        // A pipe such as /dev/stdin has no canonical path.
        if !self.visited.insert(fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())) {
            return;
        }

        if !path.is_dir() {
            self.files.push((path.to_owned(), scope.clone()));
        } else if let Err(error) = self.visit_directory(path, scope.clone(), findings) {
            report_unreadable(path, &error.to_string(), findings);
        }
    }

    fn visit_directory(&mut self, dir: &Path, mut scope: Scope, findings: &mut Findings) -> io::Result<()> {
        let kustomization = read_kustomization(dir).unwrap_or_default();
        scope.namespace = kustomization["namespace"].as_str().map(str::to_owned).or(scope.namespace);
        scope.labels.extend(gitops::selector_labels(&kustomization));
        scope.is_in_chart |= dir.join("Chart.yaml").is_file();

        for chart in array_field(&kustomization, "helmCharts") {
            let metadata = json!({"name": chart["name"], "namespace": scope.namespace.as_deref().unwrap_or("default")});
            let value = json!({
                "apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization",
                "metadata": metadata, "spec": chart,
            });
            self.charts.push(Object::new(value, dir.display().to_string()));
        }

        let patches = ["patches", "patchesStrategicMerge"].into_iter().flat_map(|key| array_field(&kustomization, key));
        let patches = patches.filter_map(|patch| patch.as_str().or(patch["path"].as_str()));
        self.patches.extend(patches.filter_map(|patch| fs::canonicalize(dir.join(patch)).ok()));

        let entries = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
        for path in entries.collect::<io::Result<BTreeSet<_>>>()? {
            // Opening a FIFO would block.
            if !is_hidden(&path) && (path.is_dir() || has_extension(&path) && path.is_file()) {
                self.visit(&path, &scope, findings);
            }
        }
        Ok(())
    }
}

fn read_kustomization(dir: &Path) -> Option<Value> {
    let mut candidates = ["kustomization.yaml", "kustomization.yml"].into_iter().map(|name| dir.join(name));
    let text = fs_utils::text::read(&candidates.find(|path| path.is_file())?).ok()?;
    yaml::from_str(&text).ok()
}

/// Adds the file's objects. Returns the reason that any document was skipped.
fn add_file(path: &Path, scope: &Scope, site: &mut Site, findings: &mut Findings) -> Option<&'static str> {
    let text = match fs_utils::text::read(path) {
        Ok(text) => text,
        Err(error) => {
            report_unreadable(path, &error.to_string(), findings);
            return Some("unreadable");
        }
    };
    let has_template_syntax = text.contains("{{");
    if has_template_syntax && scope.is_in_chart {
        return Some("template");
    }

    let documents = manifest_file::read_documents(path, &text);
    let is_exported = RESOURCE_VERSION.is_match(&text);
    let mut has_encrypted = false;
    for mut object in documents.objects {
        if object.get("sops").is_some() {
            has_encrypted = true;
            continue;
        }
        set_namespace(&mut object, scope.namespace.as_deref().unwrap_or_default());
        let mut object = Object { is_exported, ..Object::new(object, path.display().to_string()) };
        gitops::add_labels(&mut object, &scope.labels);
        if routes::is_route(&object) || object.group == routes::GATEWAY_GROUP {
            object.value.get_mut("spec").into_iter().for_each(substitute_variables);
        }
        site.objects.push(object);
    }

    if !has_encrypted && documents.malformed + documents.other == 0 {
        None
    } else if has_encrypted || text.contains(SOPS_MARKER) {
        Some(Skipped::SOPS)
    } else if has_template_syntax {
        Some("template")
    } else if documents.malformed > 0 && text.contains("apiVersion") {
        // The parser's message could quote a Secret.
        report_unreadable(path, "a document is not valid YAML or JSON", findings);
        Some("unreadable")
    } else {
        Some("not a manifest")
    }
}

fn report_unreadable(path: &Path, cause: &str, findings: &mut Findings) {
    let subject = Subject::file(&path.display().to_string());
    let message = format!("it was not checked completely: {cause}");
    findings.add(Severity::Warning, &subject, "Unreadable", message, "");
}

/// Gives a namespaced object a namespace, which may be empty, and removes that of a cluster-scoped one.
fn set_namespace(object: &mut Value, default: &str) {
    let (group, version) = split_api_version(str_field(object, "apiVersion"));
    let kind = str_field(object, "kind");
    let is_namespaced = match Registry::builtin().kind(group, version, kind) {
        Some(resource) => resource.namespaced,
        // The CRD is rarely among the manifests.
        None => kind == "Cluster" || !(kind.starts_with("Cluster") || kind.ends_with("Class")),
    };
    let has_namespace = !str_at(object, "/metadata/namespace").is_empty();

    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if !is_namespaced {
        metadata.remove("namespace");
    } else if !has_namespace {
        metadata.insert("namespace".to_owned(), default.into());
    }
}

/// Replaces each variable by its name as a DNS label, so that `app.${DOMAIN}` is a valid host.
fn substitute_variables(value: &mut Value) {
    match value {
        Value::String(text) => {
            let label = |found: &Captures<'_>| found[1].to_ascii_lowercase().replace('_', "-");
            *text = VARIABLE.replace_all(text, label).into_owned();
        }
        Value::Array(items) => items.iter_mut().for_each(substitute_variables),
        Value::Object(fields) => fields.values_mut().for_each(substitute_variables),
        _ => {}
    }
}
