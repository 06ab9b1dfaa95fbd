//! Builds an ordinary JavaScript, Python or Go project with the builder of its language's adapter.
//!
//! The builders know their languages, and this module knows images.

mod builder;
pub(super) mod embedded;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use build_context::{Filter, Listing};
use images::package::Contents;
use serde::Deserialize;
use serde_json::json;
use wit_component::StringEncoding;
use wit_parser::Resolve;

pub use self::builder::Builder;
use super::{
    BuildError, packages,
    project_files::{self, is_go_source},
};
use crate::{Error, Reporter, detect::Adapter, init, manifests::WorkloadOptions};

/// The response to a build.
#[derive(Deserialize)]
struct Response {
    /// `None` for a Go command.
    component: Option<PathBuf>,
    #[serde(default)]
    layers: Vec<BTreeMap<String, PathBuf>>,
    #[serde(default)]
    sources: Vec<PathBuf>,
}

/// Checks that a project can run as Wasm, without compiling it.
///
/// # Errors
/// Fails with [`BuildError::Unsupported`] if it may need more.
pub async fn check(
    dir: &Path,
    adapter: Adapter,
    entry: Option<&str>,
    name: &str,
    reporter: &Reporter,
) -> Result<(), Error> {
    #[derive(Deserialize)]
    struct Checked {
        #[serde(default)]
        needs_packages: bool,
    }

    let listing = project_files::scan(&Filter::new(dir), None)?;
    let builder = Builder::new(dir, adapter, entry, name, &WorkloadOptions::default(), &listing, reporter)?;
    if builder.call::<Checked>(json!({"action": "check", "installed": false})).await?.needs_packages {
        packages::install_npm(dir, reporter).await?;
        builder.call::<Checked>(json!({"action": "check", "installed": true})).await?;
    }
    Ok(())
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
    filter: &Filter,
    reporter: &Reporter,
) -> Result<Option<PathBuf>, Error> {
    let list = || project_files::scan(filter, options.assets.as_deref());
    let listing = match adapter {
        // The bundler finds the sources.
        Adapter::JavaScript => {
            packages::install_npm(dir, reporter).await?;
            Ok(Listing::default())
        }
        Adapter::Python => Ok(list()?),
        // A command ships no files, so the error waits until the builder has classified the program.
        Adapter::Go => list(),
    };

    let builder =
        Builder::new(dir, adapter, entry, name, options, listing.as_ref().unwrap_or(&Listing::default()), reporter)?;
    let Response { component, mut layers, mut sources } = builder.call(json!({})).await?;
    let Some(mut component) = component else { return Ok(None) };

    let mut listing = listing?;
    if adapter == Adapter::Go {
        filter.check_binary(super::OUTPUT, &component, &listing)?;
        component = embed_world(&component, &builder.adapters.join("wit"), &builder.output)?;
        // The compiler also finds packages in the directory of the static files, which `listing` lacks.
        sources.extend(options.assets.iter().flat_map(|assets| init::files(assets, "**/*.go")));
        listing.files.retain(|path, _| !is_go_source(path));
    }
    project_files::screen(filter, &mut listing, reporter)?;
    // Python's `sqlite3.connect` copies the file that it names into an empty database.
    if adapter == Adapter::Python {
        listing.files.keys().try_for_each(|path| project_files::check_seed(filter, path))?;
    }
    layers.extend(project_files::layers(&listing.files));

    let path = builder.output.join(Contents::FILE_NAME);
    let text = serde_json::to_vec(&Contents { component, layers, sources }).map_err(std::io::Error::from);
    text.and_then(|text| fs::write(&path, text)).map_err(Error::file(&path))?;
    Ok(Some(path))
}

/// Writes a copy of a core module with the description of its world, from which a node makes a component.
fn embed_world(module: &Path, wit: &Path, output: &Path) -> Result<PathBuf, Error> {
    let mut binary = fs::read(module).map_err(Error::file(module))?;
    let mut embed = || {
        let mut resolve = Resolve::default();
        let (package, _) = resolve.push_dir(wit)?;
        let world = resolve.select_world(&[package], Some("app"))?;
        wit_component::embed_component_metadata(&mut binary, &resolve, world, StringEncoding::UTF8, false)
    };
    embed().map_err(|error| BuildError::Settings(format!("{}: {error:#}", wit.display())))?;

    let path = output.join("component.wasm");
    fs::write(&path, binary).map_err(Error::file(&path))?;
    Ok(path)
}
