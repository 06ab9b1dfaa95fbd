//! Builds an ordinary JavaScript, Python or Go project with the builder of its language's adapter.
//!
//! `adapters/README.md` describes the protocol. The builders know their languages, and this module knows images.

mod cache;
mod embedded;
mod project_files;

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

use images::package::Contents;
use pod_annotations::key_value::DEFAULT_STORE;
use serde::Deserialize;
use serde_json::json;
use spin_app::EventSource;
use wit_component::StringEncoding;
use wit_parser::Resolve;

use self::cache::Cache;
use super::{BuildError, INSTALL_GO, INSTALL_NODE, INSTALL_PYTHON, Step, packages};
use crate::{
    CliError, init,
    output::print_hint,
    platform::PYTHON,
    project_file::settings::Binding,
    run::{
        manifests::{DEFAULT_PORT, WorkloadOptions},
        project::Adapter,
    },
};

/// The stdout of a builder.
#[derive(Deserialize)]
struct Response {
    /// `None` after an error, and for a Go command.
    component: Option<PathBuf>,
    #[serde(default)]
    layers: Vec<BTreeMap<String, PathBuf>>,
    #[serde(default)]
    sources: Vec<PathBuf>,
    #[serde(default)]
    warnings: Vec<String>,
    error: Option<String>,
    #[serde(default)]
    unsupported: bool,
}

/// Returns the path of the image's [`Contents`], or `None` for a Go program that is a command.
///
/// # Errors
/// Fails if a tool is missing, or the builder rejects the project.
pub async fn build(
    dir: &Path,
    adapter: Adapter,
    entry: Option<&str>,
    name: &str,
    options: &WorkloadOptions,
) -> Result<Option<PathBuf>, CliError> {
    let cache = Cache::open()?;
    let adapters = cache.adapters()?;
    let output = cache.project(dir, name)?;
    let list = || project_files::list(dir, options.assets.as_deref(), &options.exclude);
    let files = match adapter {
        // The bundler finds the sources.
        Adapter::JavaScript => {
            packages::install_npm(dir).await?;
            Ok(Vec::new())
        }
        Adapter::Python => Ok(list()?),
        // A command ships no files, so the error waits until the builder has classified the program.
        Adapter::Go => list(),
    };

    let crons = options.triggers.iter().filter_map(|trigger| match trigger {
        EventSource::Cron { cron_expression } => Some(cron_expression),
        _ => None,
    });
    let crons = Vec::from_iter(crons);
    let assets = options.assets.as_deref().and_then(|assets| dunce::canonicalize(assets).ok());
    let assets_directory =
        assets.map(|assets| assets.strip_prefix(dir).unwrap_or(&assets).to_string_lossy().replace('\\', "/"));
    let request = json!({
        "project": dir.to_string_lossy(),
        "cache": cache.language(adapter.name())?.to_string_lossy(),
        "output": output.to_string_lossy(),
        "entry": entry,
        "files": Vec::from_iter(files.iter().flatten().map(|file| &file.path)),
        "has_assets": options.assets.is_some(),
        "assets_directory": assets_directory,
        "port": options.port.unwrap_or(DEFAULT_PORT),
        "has_messages": options.triggers.len() > crons.len(),
        "crons": crons,
        "bindings": bindings(options),
    });
    let stdout = builder(dir, adapter, &adapters).exchange(request.to_string().as_bytes()).await?;
    let Response { component, mut layers, mut sources, warnings, error, unsupported } = serde_json::from_slice(&stdout)
        .map_err(|error| {
            BuildError::Settings(format!("the {} builder's output is invalid: {error}", adapter.name()))
        })?;

    for warning in warnings {
        print_hint(&format!("warning: {warning}"));
    }
    if let Some(error) = error {
        return Err(if unsupported { BuildError::Unsupported(error) } else { BuildError::Settings(error) }.into());
    }
    let Some(mut component) = component else { return Ok(None) };

    if adapter == Adapter::Go {
        component = embed_world(&component, &adapters.join("wit"), &output)?;
        // The compiler also finds packages in the directory of the static files, which `files` lacks.
        sources.extend(options.assets.iter().flat_map(|assets| init::files(assets, "**/*.go")));
    }
    let shipped = files?.into_iter().filter(|file| adapter != Adapter::Go || !is_go_source(&file.path));
    layers.extend(project_files::layers(dir, shipped.collect()));

    let path = output.join(Contents::FILE_NAME);
    let text = serde_json::to_vec(&Contents { component, layers, sources }).map_err(std::io::Error::from);
    text.and_then(|text| fs::write(&path, text)).map_err(CliError::file(&path))?;
    Ok(Some(path))
}

fn builder(dir: &Path, adapter: Adapter, adapters: &Path) -> Step {
    let root = adapters.join(adapter.name());
    let path = |relative: &str| root.join(relative).to_string_lossy().into_owned();
    match adapter {
        Adapter::JavaScript => {
            let mut step = Step::new(dir, "node", &[&path("builder/main.js")], INSTALL_NODE);
            // Node.js would parse all CAs at each start, for longer than an edit takes. Only the builder's npm needs them.
            if let Some(file) = env::var_os("NODE_EXTRA_CA_CERTS") {
                step.command.env_remove("NODE_EXTRA_CA_CERTS").env("CORACLE_EXTRA_CA_CERTS", file);
            }
            step
        }
        Adapter::Python => Step::new(dir, PYTHON, &["-I", "-B", &path("builder/main.py")], INSTALL_PYTHON),
        Adapter::Go => {
            let mut step = Step::new(dir, "go", &["run", "-C", &root.to_string_lossy(), "./builder"], INSTALL_GO);
            // These settings are for the project.
            step.command.env_remove("GOOS").env_remove("GOARCH").env_remove("GOFLAGS").env("GOWORK", "off");
            step
        }
    }
}

/// Returns the entries of a JavaScript handler's `env`, apart from environment variables.
fn bindings(options: &WorkloadOptions) -> serde_json::Value {
    let defaults = [
        Some(("DB", Binding::Sqlite("default".to_owned()))),
        Some(("KV", Binding::KeyValue(DEFAULT_STORE.to_owned()))),
        options.assets.is_some().then_some(("ASSETS", Binding::Assets(true))),
    ];
    let defaults = defaults.into_iter().flatten().filter(|_| options.bindings.is_empty());
    let given = options.bindings.iter().map(|(name, binding)| (name.as_str(), binding.clone()));

    let describe = |(name, binding)| match binding {
        Binding::Sqlite(database) => Some((name, json!({"type": "sqlite", "name": database}))),
        Binding::KeyValue(store) => Some((name, json!({"type": "key_value", "name": store}))),
        Binding::Assets(is_enabled) => is_enabled.then(|| (name, json!({"type": "assets"}))),
        Binding::Json(value) => Some((name, json!({"type": "json", "value": value}))),
    };
    defaults.chain(given).filter_map(describe).collect()
}

fn is_go_source(path: &str) -> bool {
    path.ends_with(".go") || path.starts_with("vendor/") || matches!(path, "go.mod" | "go.sum")
}

/// Writes a copy of a core module with the description of its world, from which a node makes a component.
fn embed_world(module: &Path, wit: &Path, output: &Path) -> Result<PathBuf, CliError> {
    let mut binary = fs::read(module).map_err(CliError::file(module))?;
    let mut embed = || {
        let mut resolve = Resolve::default();
        let (package, _) = resolve.push_dir(wit)?;
        let world = resolve.select_world(&[package], None)?;
        wit_component::embed_component_metadata(&mut binary, &resolve, world, StringEncoding::UTF8)
    };
    embed().map_err(|error| BuildError::Settings(format!("{}: {error:#}", wit.display())))?;

    let path = output.join("component.wasm");
    fs::write(&path, binary).map_err(CliError::file(&path))?;
    Ok(path)
}
