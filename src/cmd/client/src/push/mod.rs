//! The cluster registry from the command line: `coracle image push`, publishing imports, and `--cluster`.

mod client;
mod payload;
mod publish;

use std::path::{Path, PathBuf};

use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterOptions,
    output::{print_hint, print_line},
};
use images::{
    cluster::{HOST, Location},
    package::{self, Artifact, Assets},
};
pub use oci::Payload;
use project::{shipped, static_files, values};

use self::{client::failed, payload::ImageFile};
pub use self::{
    client::{push_to, registry},
    publish::publish,
};
use crate::{ClientError, events};

/// Arguments of `coracle image push`.
#[derive(Debug, Args)]
pub struct Push {
    /// A .wasm file, a spin.toml or its directory, a static site's directory, or an OCI or `docker save` archive
    file: PathBuf,
    /// Name in the cluster registry, as [NAMESPACE/]NAME[:TAG]. Defaults to the file's name
    name: Option<String>,
    /// Directory of static files to serve beside the app. For a site without an index.html, repeat FILE
    #[arg(long, value_name = "DIR")]
    assets: Option<PathBuf>,
    /// Page of a single-page app, relative to the static files, for paths that have no file
    #[arg(long, value_name = "PAGE")]
    fallback: Option<String>,
    /// Pattern of paths, such as /admin/* or !/admin/*.css, whose requests go to the handler even if there is a file. May
    /// be repeated
    #[arg(long, value_name = "PATTERN", value_parser = values::route_pattern)]
    handler_first: Option<Vec<String>>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Push {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let name = self.name.clone().unwrap_or_else(|| default_name(&self.file));
        let location = parse_name(&name)?;
        let file = self.open()?;
        if let ImageFile::Artifact(artifact) = &file {
            shipped::check(&static_files::enclosing_filter(&self.file)?, artifact)?;
        }
        let payload = file.payload(&name)?;
        let uploaded = push_to(&self.cluster.client()?, &payload, &location).await?;

        print_hint(&format!("pushed {location} ({uploaded} of {} blobs uploaded)", payload.blobs.len()));
        print_line(&pinned(location, &payload));
        Ok(())
    }

    fn open(&self) -> Result<ImageFile, ClientError> {
        let assets =
            |directory| static_files::select(directory, self.fallback.clone(), self.handler_first.clone(), None);
        let artifact = match &self.assets {
            Some(directory) if *directory == self.file => Artifact::from_assets(&assets(directory)?)?,
            Some(directory) => Artifact::from_path(&self.file)?.with_assets(&assets(directory)?)?,
            None if is_site(&self.file) => Artifact::from_assets(&assets(&self.file)?)?,
            None if self.fallback.is_some() => {
                return Err(
                    CliError::Usage("--fallback needs --assets, or a static site's directory".to_owned()).into()
                );
            }
            None if self.handler_first.is_some() => {
                return Err(CliError::Usage("--handler-first needs --assets".to_owned()).into());
            }
            None => return ImageFile::open(&self.file),
        };
        static_files::report_omissions(&artifact, &events::build_reporter());
        Ok(ImageFile::Artifact(Box::new(artifact)))
    }
}

/// Returns whether `path` is the directory of a static site, and not of an image or a Spin application.
fn is_site(path: &Path) -> bool {
    path.join("index.html").is_file() && package::spin_manifest(path).is_none()
}

/// Pushes `payload` to the cluster registry. Progress is shown if stderr is a terminal.
///
/// `name` is `[NAMESPACE/]NAME[:TAG]`. The `edit` role in a namespace allows pushing under `NAMESPACE/`.
///
/// # Errors
/// Fails if the name is invalid, or the registry is unreachable or rejects the push.
pub async fn push(client: &kube::Client, payload: &Payload, name: &str) -> Result<(), ClientError> {
    push_to(client, payload, &parse_name(name)?).await.map(drop)
}

/// Returns the reference, pinned by digest, that `payload` has once it is pushed as `name`.
///
/// # Errors
/// Fails if the name is invalid.
pub(crate) fn reference(payload: &Payload, name: &str) -> Result<String, ClientError> {
    Ok(pinned(parse_name(name)?, payload))
}

/// Returns the command that pushes the artifact of `file` and `assets`. For a site without a handler, `file` is its
/// directory.
pub(crate) fn command(file: &Path, assets: Option<&Assets>, name: &str) -> String {
    let quote = |word: &str| shlex::try_quote(word).map_or_else(|_| word.to_owned(), |word| word.into_owned());
    let mut command = format!("coracle image push {} {name}", quote(&file.to_string_lossy()));
    if let Some(assets) = assets.filter(|assets| assets.directory != file || !is_site(file)) {
        command += &format!(" --assets {}", quote(&assets.directory.to_string_lossy()));
    }
    if let Some(fallback) = assets.and_then(|assets| assets.fallback.as_deref()) {
        command += &format!(" --fallback {}", quote(fallback));
    }
    for pattern in assets.iter().flat_map(|assets| assets.handler_first.as_slice()) {
        command += &format!(" --handler-first {}", quote(pattern));
    }
    command
}

fn pinned(location: Location, payload: &Payload) -> String {
    Location { reference: payload.root.digest.to_string(), ..location }.to_string()
}

/// Prints the tagged images of the cluster registry.
pub async fn list(cluster: &ClusterOptions, json: bool) -> Result<(), ClientError> {
    let images = client::list(&registry(&cluster.client()?)).await.map_err(failed("list the cluster registry"))?;
    if json {
        let items = images.iter().map(|(location, id)| serde_json::json!({"id": id, "names": [location.to_string()]}));
        print_line(&items.collect::<serde_json::Value>().to_string());
        return Ok(());
    }

    let rows = images
        .into_iter()
        .map(|(location, id)| (location.to_string(), id.map_or_else(|| "<lost>".to_owned(), String::from)));
    let rows: Vec<(String, String)> = [("NAME".to_owned(), "ID".to_owned())].into_iter().chain(rows).collect();
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    for (name, id) in rows {
        print_line(&format!("{name:width$}  {id}"));
    }
    Ok(())
}

/// Deletes a tag, or a manifest with all its tags, by the reference that Pods use for it.
pub async fn remove(cluster: &ClusterOptions, image: &str) -> Result<(), ClientError> {
    let location = Location::of(image)?;
    let repository = registry(&cluster.client()?).repository(&location.repository);
    repository.delete(&location.reference).await.map_err(failed(format!("remove {location}")))?;
    print_line(&format!("removed {location}"));
    Ok(())
}

/// Parses the name of a push. The registry's host may be left out, and no other host is accepted.
fn parse_name(name: &str) -> Result<Location, ClientError> {
    let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
    let path = match name.split_once('/') {
        Some((HOST, path)) => path,
        Some((first, _)) if is_host(first) => {
            return Err(CliError::Usage(format!(
                "{name:?} names another registry; leave out {first:?}, or use `coracle image import` to make the image \
                 available under that name"
            ))
            .into());
        }
        _ => name,
    };

    let location = Location::of(&format!("{HOST}/{path}")).ok().filter(|location| !location.is_digest());
    location.ok_or_else(|| {
        CliError::Usage(format!("invalid image name {name:?}: expected [NAMESPACE/]NAME[:TAG] in lower case")).into()
    })
}

/// Derives a name from the file's name up to the first dot, or from the directory of a Spin application.
fn default_name(file: &Path) -> String {
    let manifest = package::spin_manifest(file).and_then(|manifest| manifest.canonicalize().ok());
    let path = manifest.as_deref().and_then(Path::parent).unwrap_or(file);
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let stem = name.split('.').find(|part| !part.is_empty()).unwrap_or_default();
    let words = stem.split(|character: char| !character.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_relative_to_the_cluster_registry() {
        for (name, expected) in
            [("app", "app:latest"), ("a/b:v1", "a/b:v1"), ("registry.coracle.internal/a:v1", "a:v1")]
        {
            assert_eq!(parse_name(name).unwrap().to_string(), format!("{HOST}/{expected}"));
        }
        for name in
            ["", "App", "../a", "a?b", "ghcr.io/a/b", "localhost:5000/a", &format!("a@sha256:{}", "0".repeat(64))]
        {
            assert!(parse_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn default_name_comes_from_the_file_or_the_spin_directory() {
        assert_eq!(default_name(Path::new("target/My_App.component.wasm")), "my-app");

        let dir = tempfile::tempdir().unwrap();
        let app = dir.path().join("shop");
        std::fs::create_dir(&app).unwrap();
        std::fs::write(app.join("spin.toml"), "").unwrap();
        assert_eq!([default_name(&app), default_name(&app.join("spin.toml"))], ["shop", "shop"]);
    }
}
