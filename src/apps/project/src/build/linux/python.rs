//! The start command and the dependencies of a Python app, which its adapter's builder derives.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::{
    Context, Interpreter,
    layer::{Layer, Tree},
    needs_dockerfile,
};
use crate::{Error, build::BuildError, detect::Adapter};

/// The `PYTHONUSERBASE` with the dependencies.
pub const PREFIX: &str = "/opt/python";

/// `command` is that of the project file or the Procfile.
pub async fn describe(context: &Context<'_>, command: Option<String>) -> Result<Interpreter, Error> {
    let request = json!({"action": "describe", "command": command});
    let mut python: Interpreter = context.builder(Adapter::Python)?.call(request).await.map_err(needs_dockerfile)?;

    // Old pins have no wheels for a new Python. Any other failure is repeated, and reported, when the layer is built.
    let architecture = context.options.architectures.first().map_or(apimachinery::architecture(), String::as_str);
    if context.project.base.is_none()
        && let Err(Error::Build(BuildError::PythonVersion { version, .. })) =
            install(context, &python.version, architecture, &python.command).await
    {
        python.version = version;
    }

    python.base = format!("docker.io/library/python:{}-slim", python.version);
    python.env.insert("PYTHONUSERBASE".to_owned(), PREFIX.to_owned());
    // gunicorn and uvicorn otherwise ignore the ingress's X-Forwarded-Proto. At a node port, any client could forge it.
    if !context.options.hosts.is_empty() {
        python.env.insert("FORWARDED_ALLOW_IPS".to_owned(), "*".to_owned());
    }
    Ok(python)
}

/// Returns the layer for the Python `version` of the base image. `command` starts the app.
pub async fn layer(context: &Context<'_>, version: &str, architecture: &str, command: &str) -> Result<Layer, Error> {
    let installed = install(context, version, architecture, command).await?;
    let fill = async |dir: &Path| {
        let mut tree = Tree::default();
        tree.add_dir(PREFIX, &installed, &|_, _| true)?;
        tree.write(dir).await.map(drop)
    };

    // The directory never changes, so its path identifies the layer.
    Layer::read(&context.cache.entry("layers", &[installed.as_os_str().as_encoded_bytes()], fill).await?)
}

async fn install(context: &Context<'_>, version: &str, architecture: &str, command: &str) -> Result<PathBuf, Error> {
    #[derive(Deserialize)]
    struct Installed {
        directory: PathBuf,
    }

    let request = json!({"action": "install", "version": version, "architecture": architecture, "command": command});
    let installed: Installed = context.builder(Adapter::Python)?.call(request).await.map_err(needs_dockerfile)?;
    Ok(installed.directory)
}
