//! The layers with a project's own files, and the symlinks that keep its data in volumes.

use std::path::Path;

use build_context::Listing;
use pod_annotations::LOCALHOST_PORT;

use super::{
    APP_DIR, Context, Stack,
    entrypoint::Seed,
    layer::{Entry, Layer, Tree},
    node,
};
use crate::{
    Error, Progress, Warning,
    build::project_files,
    detect::{Sources, data_paths, listener},
    local_database,
};

const SEED_DIR: &str = "/opt/seed";

pub struct Packaged {
    pub layers: Vec<Layer>,
    pub seeds: Vec<Seed>,
    /// The paths in the project of the files in `layers`.
    pub files: Vec<String>,
    /// The location of a hard-coded database on localhost.
    pub local_database: Option<String>,
}

/// Packages the files, and warns of data that is in no volume. Only an image with a shell can seed a volume.
pub async fn package(context: &Context<'_>, has_shell: bool) -> Result<Packaged, Error> {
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
    for dir in &listing.empty_dirs {
        extras.add(&format!("{APP_DIR}/{dir}"), Entry::Directory(0o755));
    }

    let mut seeds: Vec<Seed> = Vec::new();
    let mut files = Vec::new();
    for (file, destination) in options.mounts.linked_files() {
        extras.add(&format!("{APP_DIR}/{file}"), Entry::Symlink(destination.clone()));
        if !listing.files.contains_key(file) {
            continue;
        }

        // A release command creates the database before the app could copy it.
        if has_shell && options.release_command().is_none() {
            reporter.report(Warning::VolumeSeeded(file.to_owned()));
            let source = format!("{SEED_DIR}/{file}");
            extras.add(&source, Entry::File(project.dir.join(file)));
            seeds.push(Seed { source, destination });
            files.push(file.to_owned());
        } else {
            reporter.report(Progress::FileInVolume(file.to_owned()));
        }
    }

    // SQLite's journals belong to the local database.
    listing.files.retain(|path, _| {
        let database = ["-wal", "-shm", "-journal"].iter().find_map(|suffix| path.strip_suffix(suffix));
        !is_in_volume(context, database.unwrap_or(path))
    });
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
    Ok(Packaged { layers, seeds, files, local_database })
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

fn is_in_volume(context: &Context<'_>, path: &str) -> bool {
    let mounts = &context.options.mounts;
    mounts.linked_files().any(|(file, _)| file == path)
        || mounts.mount_paths().any(|dir| Path::new(APP_DIR).join(path).starts_with(dir))
}

fn find_local_database(sources: &Sources) -> Option<String> {
    let mut code = sources.lines().filter(|line| !line.file.starts_with(".env"));
    code.find(|line| local_database::is_hard_coded(line.text)).map(|line| line.location())
}

fn report_warnings(context: &Context<'_>, sources: &Sources) {
    let has_volume_at = |dir: &Path| context.options.mounts.mount_paths().any(|path| dir.starts_with(path));
    for data in data_paths::find(sources) {
        // The source may have an absolute path.
        let is_kept = |path: &String| is_in_volume(context, path) || has_volume_at(&Path::new("/").join(path));
        if !data.candidates.iter().any(is_kept) {
            context
                .reporter
                .report(Warning::DataOutsideVolume { location: data.location, path: data.candidates[0].clone() });
        }
    }

    if context.options.annotation(LOCALHOST_PORT.key).is_none()
        && let Some(location) = listener::find_loopback(&context.project.stack, sources)
    {
        context.reporter.report(Warning::LoopbackListener(location));
    }
}
