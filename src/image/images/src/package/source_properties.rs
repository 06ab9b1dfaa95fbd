//! Property: whatever the layout of a project, its static files lack every file that its code was built from or into.
//!
//! `adapters/javascript/tests/sources.test.js` checks that the JavaScript builder lists all of those files.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::{Artifact, Assets, Contents};
use crate::assets::Index;

const DIRS: [&str; 7] = ["", "public", "public/js", "dist", "dist/client", "dist/_worker.js", "src"];
const NAMES: [&str; 5] = ["index.js", "App.TS", "chunk.mjs", "data.json", "page.html"];
const PRIVATE: &str = "only for the server";
/// An HTTP component.
const COMPONENT: &[u8] = b"\0asm\x0d\0\x01\0\x05\x03\x01\x01\0\x0b\x1f\x01\0\x19fermyon:spin/inbound-http\x05\0\0";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Public,
    /// The bundle was built from it.
    Input,
    /// The bundle was built into it.
    Output,
}

#[derive(Debug)]
struct Layout {
    assets: &'static str,
    component_dir: &'static str,
    files: BTreeMap<PathBuf, (Role, bool)>,
    /// Each symlink's directory, and its target.
    links: Vec<(&'static str, PathBuf)>,
    /// An ignore file may try to bring private files back.
    unignores_all: bool,
}

fn layout() -> impl Strategy<Value = Layout> {
    let dir = || select(&DIRS[..]);
    let file = || (dir(), select(&NAMES[..])).prop_map(|(dir, name)| Path::new(dir).join(name));
    let role = select(&[Role::Public, Role::Input, Role::Output][..]);
    let files = proptest::collection::btree_map(file(), (role, any::<bool>()), 1..16);
    let links = vec((dir(), prop_oneof![file(), dir().prop_map(PathBuf::from)]), 0..2);
    (dir(), dir(), files, links, any::<bool>()).prop_map(|(assets, component_dir, files, links, unignores_all)| {
        Layout { assets, component_dir, files, links, unignores_all }
    })
}

/// Creates the project, and returns the path of its [`Contents`].
fn create(layout: &Layout, dir: &Path) -> std::io::Result<PathBuf> {
    let project = dir.join("project");
    DIRS.iter().try_for_each(|name| fs::create_dir_all(project.join(name)))?;
    // A builder may name the files by other paths than the assets directory has.
    let alias = dir.join("alias");
    symlink(&project, &alias)?;

    let component = alias.join(layout.component_dir).join("app.wasm");
    fs::write(&component, COMPONENT)?;
    let mut sources = Vec::new();
    let mut bundle = BTreeMap::new();
    for (index, (path, (role, has_map))) in layout.files.iter().enumerate() {
        let host = alias.join("src/..").join(path);
        let content = if *role == Role::Public { "public" } else { PRIVATE };
        fs::write(&host, content)?;
        if *has_map {
            fs::write(host.with_added_extension("map"), content)?;
        }
        match role {
            Role::Public => {}
            Role::Input => sources.push(host),
            Role::Output => _ = bundle.insert(index.to_string(), host),
        }
    }

    for (index, (dir, target)) in layout.links.iter().enumerate() {
        symlink(project.join(target), project.join(dir).join(format!("link-{index}")))?;
    }
    if layout.unignores_all {
        fs::write(project.join(layout.assets).join(super::IGNORE_FILE), "!*")?;
    }
    fs::write(project.join(layout.assets).join("robots.txt"), "public")?;

    let contents = dir.join(Contents::FILE_NAME);
    fs::write(&contents, serde_json::to_vec(&Contents { component, layers: vec![bundle], sources })?)?;
    Ok(contents)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_file_of_the_server_bundle_is_a_static_file(layout in layout()) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let contents = create(&layout, dir.path()).expect("create the project");
        let assets = Assets { directory: dir.path().join("project").join(layout.assets), ..Assets::default() };

        let artifact = Artifact::from_contents(&contents).expect("a valid app");
        let Ok(artifact) = artifact.with_assets(&assets) else {
            prop_assert!(!layout.links.is_empty(), "only a symlink makes these projects invalid");
            return Ok(());
        };

        let layer = &artifact.layers.last().expect("a layer").content;
        let has = |content: &[u8]| layer.windows(content.len()).any(|window| window == content);
        prop_assert!(!has(PRIVATE.as_bytes()) && !has(COMPONENT));

        let (index, _) = Index::read(&layer[..], layer.len() as u64).expect("a valid index");
        for (path, _) in layout.files.iter().filter(|(_, (role, _))| *role == Role::Public) {
            if let Ok(path) = path.strip_prefix(layout.assets) && !path.to_string_lossy().contains("_worker.js") {
                prop_assert!(index.files.contains_key(&format!("/{}", path.display())), "{} is missing", path.display());
            }
        }
    }
}
