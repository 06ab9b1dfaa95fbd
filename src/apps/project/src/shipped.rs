//! Checks the files that an image has. `build_context` selects them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    path::{Path, PathBuf},
};

use build_context::{Entry, Filter, Omission, Symlinks};
use images::package::Artifact;

use crate::{Error, build::with_outputs, event::Omitted};

/// Checks the files that a bundler, a compiler or a Spin manifest has selected, and that the filter therefore has not seen.
///
/// # Errors
/// Fails if one has a credential, or is mounted although it is ignored.
pub fn check(filter: &Filter, artifact: &Artifact) -> Result<(), Error> {
    if let Some((path, omission)) = find_omitted(filter, &artifact.mounted)? {
        return Err(Error::MountsOmittedFile { path, omission });
    }
    own_files(filter, artifact).iter().try_for_each(|path| Ok(filter.check_file(&filter.name(path), path)?))
}

/// Returns a file that a Spin manifest mounts although the filter omits it. An ignored directory counts as a build's output.
fn find_omitted(filter: &Filter, mounted: &[PathBuf]) -> Result<Option<(String, Omission)>, Error> {
    if mounted.is_empty() {
        return Ok(None);
    }
    let mounted = Vec::from_iter(mounted.iter().map(|path| dunce::simplified(path)));
    if let Some(path) = mounted.iter().find(|path| filter.is_private(&filter.project, path)) {
        return Ok(Some((filter.name(path), Omission::Private)));
    }

    let visited = BTreeSet::from_iter(mounted.iter().flat_map(|path| path.ancestors()));
    let select = |entry: &Entry<'_>| Ok::<_, Error>(visited.contains(entry.host));
    let listing = with_outputs(filter).walk(&filter.project, Symlinks::Keep, select)?;
    let matters = |path: &str| filter.project.join(path).is_file() && !path.ends_with(".DS_Store");
    Ok(listing.omitted.into_iter().find(|(path, _)| matters(path)))
}

/// Returns the host files of the app's own code and data, without its packages and its adapter.
pub(crate) fn own_files(filter: &Filter, artifact: &Artifact) -> BTreeSet<PathBuf> {
    let is_own = |path: &PathBuf| !is_package(path) && (!artifact.has_files() || path.starts_with(&filter.project));
    let files = artifact.sources.iter().chain(&artifact.mounted).filter_map(|path| dunce::canonicalize(path).ok());
    files.filter(|path| path.is_file() && is_own(path)).collect()
}

/// Groups omitted paths by their reason.
pub(crate) fn by_reason<'a, R: Ord + Display>(
    omitted: impl IntoIterator<Item = (&'a String, R)>,
) -> impl Iterator<Item = Omitted> {
    let mut paths = BTreeMap::<R, Vec<String>>::new();
    for (path, reason) in omitted {
        paths.entry(reason).or_default().push(path.clone());
    }
    paths.into_iter().map(|(reason, paths)| Omitted { paths, reason: reason.to_string() })
}

fn is_package(path: &Path) -> bool {
    path.iter().any(|name| name == "node_modules")
}
