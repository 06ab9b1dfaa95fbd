//! Checks and reports the files that an image has. `build_context` selects them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    path::{Path, PathBuf},
};

use build_context::{Entry, Filter, Omission, Symlinks};
use images::package::Artifact;

use crate::{
    CliError,
    output::{print_hint, printable},
    run::with_outputs,
    table::print_table,
};

/// The number of paths that a message names.
pub const SHOWN_MAX: usize = 10;

/// Checks the files that a bundler, a compiler or a Spin manifest has selected, and that the filter therefore has not seen.
///
/// # Errors
/// Fails if one has a credential, or is mounted although it is ignored.
pub fn check(filter: &Filter, artifact: &Artifact) -> Result<(), CliError> {
    if let Some((path, omission)) = find_omitted(filter, &artifact.mounted)? {
        return Err(CliError::Usage(printable(&format!(
            "failed to package {path}: {omission}; list it in the component's `exclude_files`, or add it to `build.include`"
        ))));
    }
    own_files(filter, artifact).iter().try_for_each(|path| Ok(filter.check_file(&filter.name(path), path)?))
}

/// Returns a file that a Spin manifest mounts although the filter omits it. An ignored directory counts as a build's output.
fn find_omitted(filter: &Filter, mounted: &[PathBuf]) -> Result<Option<(String, Omission)>, CliError> {
    if mounted.is_empty() {
        return Ok(None);
    }
    let mounted = Vec::from_iter(mounted.iter().map(|path| dunce::simplified(path)));
    if let Some(path) = mounted.iter().find(|path| filter.is_private(&filter.project, path)) {
        return Ok(Some((filter.name(path), Omission::Private)));
    }

    let visited = BTreeSet::from_iter(mounted.iter().flat_map(|path| path.ancestors()));
    let select = |entry: &Entry<'_>| Ok::<_, CliError>(visited.contains(entry.host));
    let listing = with_outputs(filter).walk(&filter.project, Symlinks::Keep, select)?;
    let matters = |path: &str| filter.project.join(path).is_file() && !path.ends_with(".DS_Store");
    Ok(listing.omitted.into_iter().find(|(path, _)| matters(path)))
}

/// Returns the host files of the app's own code and data, without its packages and its adapter.
pub fn own_files(filter: &Filter, artifact: &Artifact) -> BTreeSet<PathBuf> {
    let is_own = |path: &PathBuf| !is_package(path) && (!artifact.has_files() || path.starts_with(&filter.project));
    let files = artifact.sources.iter().chain(&artifact.mounted).filter_map(|path| dunce::canonicalize(path).ok());
    files.filter(|path| path.is_file() && is_own(path)).collect()
}

/// Prints the paths in the project that only the app can read, and the URL paths that anybody can.
pub fn print_list(private: impl IntoIterator<Item = String>, public: &[String]) {
    let private = private.into_iter().map(|path| ["private".to_owned(), path]);
    let public = public.iter().map(|path| ["public".to_owned(), path.clone()]);
    print_table(&["ACCESS", "PATH"], private.chain(public));
}

/// Prints one line for each reason, such as `Not publishing a, b: REASON`.
pub fn print_omissions<'a, R: Ord + Display>(verb: &str, omitted: impl IntoIterator<Item = (&'a String, R)>) {
    let mut paths = BTreeMap::<R, Vec<&str>>::new();
    for (path, reason) in omitted {
        paths.entry(reason).or_default().push(path);
    }

    for (reason, paths) in paths {
        let mut names = paths[..paths.len().min(SHOWN_MAX)].join(", ");
        if paths.len() > SHOWN_MAX {
            names += &format!(" and {} more", paths.len() - SHOWN_MAX);
        }
        print_hint(&printable(&format!("{verb} {names}: {reason}")));
    }
}

fn is_package(path: &Path) -> bool {
    path.iter().any(|name| name == "node_modules")
}
