//! Calls the builder of an adapter. `adapters/README.md` describes the protocol.

use std::{
    env,
    path::{Path, PathBuf},
};

use build_context::Listing;
use pod_annotations::key_value::DEFAULT_STORE;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use spin_app::EventSource;

use crate::{
    Error, Reporter, Warning,
    build::{BuildError, INSTALL_GO, INSTALL_NODE, INSTALL_PYTHON, Step, cache::Cache},
    detect::Adapter,
    file::settings::Binding,
    init::wrangler,
    manifests::{DEFAULT_PORT, WorkloadOptions},
    platform::PYTHON,
    skipped::{self, Skipped},
};

/// The builder of one project.
pub struct Builder {
    adapter: Adapter,
    dir: PathBuf,
    /// The extracted files of `adapters`.
    pub adapters: PathBuf,
    /// The project's build directory.
    pub output: PathBuf,
    /// The fields that all requests have.
    request: Value,
    /// The value of `build.skip`.
    accepted: Vec<String>,
    reporter: Reporter,
}

/// The fields that any response may have.
#[derive(Deserialize)]
struct Outcome {
    #[serde(default)]
    warnings: Vec<String>,
    #[serde(default)]
    skipped: Vec<Skipped>,
    error: Option<String>,
    #[serde(default)]
    unsupported: bool,
    suggested_version: Option<String>,
}

impl Builder {
    /// Prepares the builds of the app `name`.
    pub fn new(
        dir: &Path,
        adapter: Adapter,
        entry: Option<&str>,
        name: &str,
        options: &WorkloadOptions,
        listing: &Listing,
        reporter: &Reporter,
    ) -> Result<Self, Error> {
        let cache = Cache::open()?;
        let output = cache.project(dir, name)?;

        let crons = options.triggers.iter().filter_map(|trigger| match trigger {
            EventSource::Cron { cron_expression } => Some(cron_expression),
            _ => None,
        });
        let crons = Vec::from_iter(crons);
        let assets = options.assets.as_deref().and_then(|assets| dunce::canonicalize(assets).ok());
        let assets_directory =
            assets.map(|assets| assets.strip_prefix(dir).unwrap_or(&assets).to_string_lossy().replace('\\', "/"));
        // Dot directories have the scripts of tools, which are not the app.
        let files = listing.files.keys().filter(|path| !path.starts_with('.') && !path.contains("/."));
        let request = json!({
            "project": dir.to_string_lossy(),
            "cache": cache.language(adapter.name())?.to_string_lossy(),
            "release_files": release_files().as_deref().map(Path::to_string_lossy),
            "output": output.to_string_lossy(),
            "entry": entry,
            "files": Vec::from_iter(files),
            "has_assets": options.assets.is_some(),
            "has_hosts": !options.hosts.is_empty(),
            "assets_directory": assets_directory,
            "cache_only": options.cache_only,
            "port": options.port.unwrap_or(DEFAULT_PORT),
            "has_messages": options.triggers.len() > crons.len(),
            "crons": crons,
            "cron_labels": wrangler::cron_labels(dir),
            "bindings": bindings(options),
        });
        Ok(Self {
            adapter,
            dir: dir.to_owned(),
            adapters: cache.adapters()?,
            output,
            request,
            accepted: options.skip.clone(),
            reporter: reporter.clone(),
        })
    }

    /// Sends a request with the additional `fields`, and reports the warnings of the response.
    pub async fn call<T: DeserializeOwned>(&self, fields: Value) -> Result<T, Error> {
        let mut request = self.request.clone();
        for (name, value) in fields.as_object().into_iter().flatten() {
            request[name] = value.clone();
        }

        // In the project's directory, pyenv would follow `.python-version`, which for the Linux target need not be installed.
        let is_independent = self.adapter == Adapter::Python && request["action"].is_string();
        let dir = if is_independent { &self.output } else { &self.dir };
        let stdout = step(dir, self.adapter, &self.adapters).exchange(request.to_string().as_bytes()).await?;

        let invalid =
            |error| BuildError::Settings(format!("the {} builder's output is invalid: {error}", self.adapter.name()));
        let Outcome { warnings, skipped, error, unsupported, suggested_version } =
            serde_json::from_slice(&stdout).map_err(invalid)?;
        for warning in warnings {
            self.reporter.report(Warning::Builder(warning));
        }
        skipped::check(skipped, &self.accepted)?;
        match error {
            Some(reason) if let Some(version) = suggested_version => {
                Err(BuildError::PythonVersion { reason, version }.into())
            }
            Some(error) if unsupported => Err(BuildError::Unsupported(error).into()),
            Some(error) => Err(BuildError::Settings(error).into()),
            None => Ok(serde_json::from_slice(&stdout).map_err(invalid)?),
        }
    }
}

/// Returns the directory in which a package installs its data files.
fn release_files() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.parent()?.parent()?.join("share/coracle"))
}

fn step(dir: &Path, adapter: Adapter, adapters: &Path) -> Step {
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
fn bindings(options: &WorkloadOptions) -> Value {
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
