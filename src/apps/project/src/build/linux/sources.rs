//! The layers with a project's own files, and the symlinks that keep its data in volumes.

use build_context::Listing;
use pod_annotations::LOCALHOST_PORT;

use super::{
    APP_DIR, Context, HOME_DIR, Stack,
    layer::{Entry, Layer, Tree},
    node,
};
use crate::{
    Error, Warning,
    build::project_files,
    detect::{Sources, listener},
    local_database,
};

pub struct Packaged {
    pub layers: Vec<Layer>,
    /// The paths in the project of the files in `layers`.
    pub files: Vec<String>,
    /// The location of a hard-coded database on localhost.
    pub local_database: Option<String>,
}

/// Packages the files. Those at a volume's path are its first content.
pub async fn package(context: &Context<'_>) -> Result<Packaged, Error> {
    let Context { project, options, reporter, cache, filter, .. } = context;
    let sources = Sources::read(&project.dir, context.listing.files.keys().map(String::as_str));
    report_warnings(context, &sources);
    let local_database = find_local_database(&sources).filter(|_| !options.host_network);
    if let Some(location) = &local_database {
        reporter.report(Warning::LocalDatabase(location.clone()));
    }

    let mut listing = context.listing.clone();
    listing.files.retain(|path, _| is_read_by_app(context, path));
    project_files::screen(filter, &mut listing, reporter)?;

    let mut extras = Tree::default();
    // Many apps exit if this file is missing.
    extras.add(&format!("{APP_DIR}/.env"), Entry::Content(Vec::new()));
    extras.add(HOME_DIR, Entry::Directory(0o755));
    for dir in &listing.empty_dirs {
        extras.add(&format!("{APP_DIR}/{dir}"), Entry::Directory(0o755));
    }

    let mut files = Vec::new();
    for (file, destination) in options.mounts.linked_files() {
        add_link(&mut extras, file, &destination);
        if let Some(seed) = listing.files.remove(file) {
            project_files::check_seed(filter, file)?;
            reporter.report(Warning::VolumeSeeded(file.to_owned()));
            extras.add(&destination, Entry::File(seed.host));
            files.push(file.to_owned());
        }

        // SQLite's journals belong to the local database.
        for suffix in ["-wal", "-shm", "-journal"] {
            listing.files.remove(&format!("{file}{suffix}"));
        }
    }
    files.extend(listing.files.keys().cloned());

    let mut trees = vec![extras];
    for files in project_files::layers(&listing.files).into_iter().filter(|files| !files.is_empty()) {
        let mut tree = Tree::default();
        for (path, host) in files {
            tree.add(&path, Entry::File(host));
        }
        // Go's file server omits a time of zero, and has no `ETag`.
        trees.push(if project.stack == Stack::Go { tree } else { tree.into_sources() });
    }
    if project.stack == Stack::Node {
        for (name, output) in node::hidden_outputs(filter, reporter)? {
            files.extend(output.files.keys().map(|path| format!("{name}/{path}")));
            trees.push(tree_of(&format!("{APP_DIR}/{name}"), output));
        }
    }

    let mut layers = Vec::new();
    for tree in trees {
        layers.push(tree.into_layer(cache).await?);
    }
    Ok(Packaged { layers, files, local_database })
}

/// Adds the symlink for an entry of a volume's `files`, and the directory of its destination, which a new volume then gets.
pub fn add_link(tree: &mut Tree, file: &str, destination: &str) {
    tree.add(&format!("{APP_DIR}/{file}"), Entry::Symlink(destination.to_owned()));
    if let Some((dir, _)) = destination.rsplit_once('/') {
        tree.add(dir, Entry::Directory(0o755));
    }
}

fn tree_of(dir: &str, listing: Listing) -> Tree {
    let mut tree = Tree::default();
    for (path, file) in listing.files {
        tree.add(&format!("{dir}/{path}"), Entry::Source(file.host));
    }
    for (path, target) in listing.symlinks {
        tree.add(&format!("{dir}/{path}"), Entry::symlink(&target));
    }
    tree
}

fn is_read_by_app(context: &Context<'_>, path: &str) -> bool {
    let Context { project, options, .. } = context;
    let is_compiled = match project.stack {
        Stack::Go => project_files::is_go_source(path),
        Stack::Rust => path.ends_with(".rs") || path.ends_with("Cargo.toml") || path.ends_with("Cargo.lock"),
        _ => false,
    };
    !is_compiled && options.base_env_file != Some(project.dir.join(path))
}

fn find_local_database(sources: &Sources) -> Option<String> {
    let mut code = sources.lines().filter(|line| !line.file.starts_with(".env"));
    code.find(|line| local_database::is_hard_coded(line.text)).map(|line| line.location())
}

fn report_warnings(context: &Context<'_>, sources: &Sources) {
    if context.options.annotation(LOCALHOST_PORT.key).is_none()
        && let Some(location) = listener::find_loopback(&context.project.stack, sources)
    {
        context.reporter.report(Warning::LoopbackListener(location));
    }
}
