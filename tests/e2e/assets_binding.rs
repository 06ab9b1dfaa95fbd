//! A handler's outgoing requests for its own static files.

use std::{fs, net::SocketAddr};

use crate::{
    cluster::{Cluster, guest},
    developer_loop::deploy,
    http,
};

/// Returns the status and the body that the guest receives for `path`.
fn fetch(address: SocketAddr, path: &str) -> String {
    let response = http::get(address, &format!("/fetch/http/assets.coracle.internal{path}")).expect("get response");
    format!("{} {}", response.code, response.body)
}

#[test]
fn handler_reads_its_own_files_as_a_site_without_a_handler() {
    let cluster = Cluster::up();
    let site = tempfile::tempdir().expect("create directory");
    fs::create_dir(site.path().join("docs")).expect("create directory");
    for (name, content) in [("index.html", "home"), ("404.html", "lost"), ("docs/index.html", "docs")] {
        fs::write(site.path().join(name), content).expect("write file");
    }
    let assets = ["--name", "site", "--assets", site.path().to_str().expect("UTF-8 path"), "--fallback", "index.html"];

    let address = deploy(&cluster, &guest("probe-http.wasm"), &assets);
    let responses = ["/docs/", "/docs", "/users/7", "/missing.js"].map(|path| fetch(address, path));
    assert_eq!(responses, ["200 docs", "301 ", "200 home", "404 lost"]);

    let other = deploy(&cluster, &guest("probe-http.wasm"), &["--name", "other"]);
    assert_eq!(fetch(other, "/index.html"), "404 not found\n");
}
