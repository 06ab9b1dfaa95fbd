//! The oldest and the newest supported major version of each JavaScript framework, built with its Cloudflare adapter.

use std::{fs, path::Path};

use super::{
    address,
    engines::first_deployment,
    expect_exit, get,
    projects::{build_caches, copy},
    serve,
};
use crate::{
    cluster::{Cluster, root},
    http,
};

/// Only the server's code has it.
const QUERY: &str = "SELECT text, created FROM notes";

/// Asserts that a fixture renders its page from the database, and publishes no file with the server's code.
#[track_caller]
fn assert_renders_from_the_database(framework: &str, major: u32) {
    let project = tempfile::tempdir().expect("create directory");
    for part in ["common", framework, &format!("{framework}-{major}")] {
        copy(&root().join("tests/e2e/developer_loop/fixtures/frameworks").join(part), project.path());
    }

    let cluster = Cluster::up();
    let mut command = serve(&cluster, project.path(), &["--name", "app", "--detach"]);
    command.envs(build_caches());
    command.env("ASTRO_TELEMETRY_DISABLED", "1").env("WRANGLER_SEND_METRICS", "false");
    let address = address(&first_deployment(project.path(), cluster.data(), || expect_exit(0, &mut command)).0);

    let page = get(address, "/");
    assert!(page.contains("<p>Stored on 04/03/2026</p>"), "{page}");

    // Any directory of the project may be the root of the static files.
    let files = server_files(project.path(), "");
    assert!(files.len() > 1, "the build's output is missing from {files:?}");
    for file in files {
        for (start, _) in file.match_indices('/') {
            let response = http::get(address, &file[start..]).expect("get response");
            assert!(!response.body.contains(QUERY), "{} is published", &file[start..]);
        }
    }
}

/// Returns the paths, each after `prefix`, of the files below `dir` that contain [`QUERY`].
fn server_files(dir: &Path, prefix: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).expect("list directory") {
        let entry = entry.expect("list directory");
        let path = format!("{prefix}/{}", entry.file_name().display());
        if entry.file_name() == "node_modules" {
            continue;
        }

        if entry.file_type().expect("read file type").is_dir() {
            files.extend(server_files(&entry.path(), &path));
        } else if fs::read_to_string(entry.path()).is_ok_and(|text| text.contains(QUERY)) {
            files.push(path);
        }
    }
    files
}

#[test]
fn astro_5_renders_from_the_database() {
    assert_renders_from_the_database("astro", 5);
}

#[test]
fn astro_7_renders_from_the_database() {
    assert_renders_from_the_database("astro", 7);
}

#[test]
fn nuxt_3_renders_from_the_database() {
    assert_renders_from_the_database("nuxt", 3);
}

#[test]
fn nuxt_4_renders_from_the_database() {
    assert_renders_from_the_database("nuxt", 4);
}

#[test]
fn react_router_7_renders_from_the_database() {
    assert_renders_from_the_database("react-router", 7);
}

#[test]
fn react_router_8_renders_from_the_database() {
    assert_renders_from_the_database("react-router", 8);
}

#[test]
fn sveltekit_2_renders_from_the_database() {
    assert_renders_from_the_database("sveltekit", 2);
}

#[test]
fn sveltekit_3_renders_from_the_database() {
    assert_renders_from_the_database("sveltekit", 3);
}
