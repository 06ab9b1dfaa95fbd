//! Two projects whose apps have the same name.

use std::{fs, path::Path};

use super::{cli, expect_exit, projects::with_files};
use crate::{
    cluster::{Cluster, guest},
    ports::free_node_port,
};

#[test]
fn app_stays_with_its_project_until_another_takes_it_over() {
    let cluster = Cluster::up();
    let settings =
        format!("name = 'backend'\nnode_port = {}\nbuild.output = {:?}", free_node_port(), guest("hello-http.wasm"));
    let [shop, blog] = [(); 2].map(|()| with_files(&[("coracle.toml", &settings), ("keys.env", "KEY=1")]));
    let succeed = |dir: &Path, line: &str| {
        expect_exit(0, cli(&cluster, &Vec::from_iter(line.split(' '))).current_dir(dir));
    };
    let assert_rejected = |dir: &Path, line: &str| {
        let (_, stderr) = expect_exit(1, cli(&cluster, &Vec::from_iter(line.split(' '))).current_dir(dir));
        assert!(stderr.contains("error: the app backend belongs to another project"), "{line}: {stderr}");
    };

    succeed(shop.path(), "secret set --env-file keys.env");
    assert_rejected(blog.path(), "deploy");
    succeed(shop.path(), "deploy");
    for line in ["secret set --env-file keys.env --app backend", "restart", "sql backend", "kv list", "delete --yes"] {
        assert_rejected(blog.path(), line);
    }

    succeed(shop.path(), "delete --yes");
    assert_rejected(blog.path(), "deploy");
    succeed(blog.path(), "deploy --yes");
    assert_rejected(shop.path(), "deploy");

    // An app of release 0.2.0 has no record, and only a deployment adopts it.
    cluster.kubectl(&["delete", "configmap/backend.owner"]);
    fs::write(blog.path().join("keys.env"), "KEY=2").expect("write secrets");
    succeed(blog.path(), "secret set --env-file keys.env");
    succeed(shop.path(), "deploy");
    assert_rejected(blog.path(), "deploy");
}
