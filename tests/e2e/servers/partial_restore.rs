//! Restores of one database or key-value store into a running cluster. `backup_docs` runs the documented commands.

use std::{fs, process::Output};

use super::Servers;
use crate::{
    cluster::root,
    process::{assert_fails, succeeded},
};

impl Servers {
    /// Runs a subcommand in the namespace `sample`.
    fn in_sample(&self, arguments: &[&str]) -> Output {
        self.subcommand(0, &[arguments, &["-n", "sample"]].concat())
    }
}

#[test]
fn data_of_a_deleted_namespace_is_restored_after_a_key_rotation() {
    let servers = Servers::form(1);
    assert_fails(servers.in_sample(&["sql", "restore", "app"]), "no snapshot found in");
    servers.create(0, &["namespace", "sample"]);
    // This takes several Raft entries, and SQLite's pages are smaller than the store's.
    let sql = "PRAGMA page_size = 512; CREATE TABLE t AS SELECT 'saved' AS life, randomblob(1500000)";
    succeeded(servers.in_sample(&["sql", "app", sql]));
    succeeded(servers.in_sample(&["kv", "set", "life", "saved"]));
    let file = succeeded(servers.subcommand(0, &["snapshot", "save"])).0;
    let keys = servers.dir.path().join("old.keys").display().to_string();
    fs::copy(servers.data(0).join("server/encryption/keys"), &keys).expect("copy file");

    assert_fails(servers.in_sample(&["sql", "restore", "app"]), "pass --yes to replace database app/default");
    assert_fails(servers.in_sample(&["kv", "restore"]), "pass --yes to replace key-value store default");
    assert_fails(servers.in_sample(&["sql", "restore", "ap", "--yes"]), "in namespace sample, only app/default");
    assert_fails(servers.in_sample(&["kv", "restore", "--store=other", "--yes"]), "in namespace sample, only default");

    servers.retry_kubectl(0, &["delete", "namespace", "sample", "--timeout=60s"]);
    assert_fails(servers.in_sample(&["sql", "restore", "app"]), "kubectl create namespace sample");
    servers.create(0, &["namespace", "sample"]);
    succeeded(servers.subcommand(0, &["encryption", "rotate"]));
    servers.wait_for_rotation(0);
    assert_fails(servers.in_sample(&["sql", "restore", "app"]), "pass --key-file");

    // Nothing is replaced, so nothing needs a confirmation.
    let hints = succeeded(servers.in_sample(&["sql", "restore", "app", "--key-file", &keys])).1;
    assert!(hints.starts_with(&format!("using {file}, saved ")), "{hints}");
    succeeded(servers.in_sample(&["kv", "restore", &file, "--key-file", &keys]));
    servers.assert_guest_data("saved");
}

/// `scripts/sample-store.sh` wrote the samples, which must never be regenerated.
#[test]
fn snapshot_of_another_cluster_is_used_only_if_it_is_named() {
    let servers = Servers::form(1);
    servers.create(0, &["namespace", "sample"]);
    let sample = |name: &str| root().join("tests/e2e/servers/formats").join(name).display().to_string();
    let keys = sample("snapshot-3.keys");
    let dir = servers.data(0).join("snapshots");
    fs::create_dir(&dir).expect("create directory");
    fs::copy(sample("snapshot-3.snapshot"), dir.join("other.snapshot")).expect("copy file");

    assert_fails(servers.in_sample(&["sql", "restore", "app", "--key-file", &keys]), "a snapshot of another cluster");
    let dir = dir.display().to_string();
    succeeded(servers.in_sample(&["sql", "restore", "app", &dir, "--key-file", &keys]));
    succeeded(servers.in_sample(&["kv", "restore", &dir, "--key-file", &keys]));
    servers.assert_guest_data("second");

    // This format has no guest store.
    let [old, old_keys] = ["snapshot-1.snapshot", "snapshot-1.keys"].map(sample);
    let output = servers.in_sample(&["sql", "restore", "app", &old, "--key-file", &old_keys, "--yes"]);
    assert_fails(output, "the snapshot has no database app/default");
}
