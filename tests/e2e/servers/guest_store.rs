//! The Raft group for key-value and SQLite data, through changes of the membership, disasters and upgrades.

use std::{fs, path::Path};

use serde_json::Value;

use super::{
    Servers,
    formats::{replace_cas, unpack},
};
use crate::{
    cluster::root,
    process::{assert_fails, succeeded},
};

impl Servers {
    /// Stores `value` in a key-value store and in a database of the namespace `sample`.
    fn write_guest_data(&self, server: usize, value: &str) {
        succeeded(self.subcommand(server, &["kv", "set", "life", value, "-n", "sample"]));
        let sql = format!("CREATE TABLE IF NOT EXISTS t (life); DELETE FROM t; INSERT INTO t VALUES ('{value}')");
        succeeded(self.subcommand(server, &["sql", "app", &sql, "-n", "sample"]));
    }

    pub(super) fn assert_guest_data(&self, value: &str) {
        for server in self.running() {
            assert_eq!(
                succeeded(self.subcommand(server, &["kv", "get", "life", "-n", "sample"])).0,
                value,
                "server {server}"
            );
            let rows = succeeded(self.subcommand(server, &["sql", "app", "SELECT life FROM t", "-n", "sample"])).0;
            assert!(rows.contains(value), "server {server}: {rows}");
        }
    }

    fn guest_store(&self, server: usize) -> Value {
        let list = self.retry_kubectl(server, &["get", "--raw", "/coracle/v1/members"]);
        serde_json::from_str::<Value>(&list).expect("valid JSON")["guestStore"].take()
    }

    pub(super) fn wait_for_guest_voters(&self, voters: &[u64]) {
        for server in self.running() {
            self.poll(|| {
                let status = self.guest_store(server);
                if status["voters"] == Value::from(voters) && status["error"].is_null() {
                    Ok(())
                } else {
                    Err(status.to_string())
                }
            });
        }
    }

    pub(super) fn with_guest_data(count: usize) -> Self {
        let servers = Self::form(count);
        servers.create(0, &["namespace", "sample"]);
        servers.write_guest_data(count - 1, "first");
        servers
    }
}

/// Whether any file under `dir` has `text`.
fn contains(dir: &Path, text: &str) -> bool {
    // RocksDB deletes files meanwhile.
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).any(|path| {
        contains(&path, text) || memchr::memmem::find(&fs::read(path).unwrap_or_default(), text.as_bytes()).is_some()
    })
}

#[test]
fn guest_store_is_created_by_the_first_write_and_keeps_writes_out_of_the_cluster_store() {
    const VALUE: &str = "Jx4rWq8TnB2vKc7YhM5dZp9LsF3g";
    let mut servers = Servers::form(1);
    let store = servers.data(0).join("server/store");
    servers.create(0, &["namespace", "sample"]);
    succeeded(servers.subcommand(0, &["kv", "list", "-n", "sample"]));
    succeeded(servers.subcommand(0, &["sql", "list", "-n", "sample"]));
    assert!(servers.guest_store(0).is_null() && !store.join("guest-db").exists());

    servers.write_guest_data(0, VALUE);
    succeeded(servers.subcommand(0, &["encryption", "rotate"]));
    servers.wait_for_rotation(0);
    servers.kill(0);
    assert!(!contains(&store, VALUE), "the values are encrypted");
    assert!(
        contains(&store.join("guest-db"), "/coracle/keyvalue/")
            && !contains(&store.join("db"), "/coracle/keyvalue/data")
    );

    servers.start(0, None);
    servers.assert_guest_data(VALUE);
}

#[test]
fn data_follows_the_cluster_from_its_first_server_to_others() {
    let mut servers = Servers::with_guest_data(1);
    let token = servers.token("server");
    servers.add(Some(&token));
    servers.wait_for_guest_voters(&[1]);
    servers.assert_guest_data("first");

    servers.add(Some(&token));
    servers.wait_for_guest_voters(&[1, 2, 3]);
    servers.write_guest_data(2, "second");

    // Each server is shut down as soon as it has been removed.
    for (server, id) in [(0, "1"), (1, "2")] {
        servers.change_membership(2, &["remove", id]);
        servers.kill(server);
    }
    servers.assert_guest_data("second");
    servers.write_guest_data(2, "third");
}

#[test]
fn first_write_is_on_a_majority_although_a_server_is_down() {
    let mut servers = Servers::form(3);
    servers.create(0, &["namespace", "sample"]);
    servers.kill(2);
    servers.write_guest_data(0, "first");

    servers.kill(0);
    servers.start(2, None);
    servers.assert_guest_data("first");
    servers.write_guest_data(2, "second");
}

#[test]
fn member_reset_keeps_the_data_of_the_surviving_server() {
    let mut servers = Servers::with_guest_data(3);
    servers.assert_guest_data("first");
    (0..3).for_each(|server| servers.kill(server));

    succeeded(servers.subcommand(1, &["member", "reset"]));
    servers.start(1, None);
    servers.assert_guest_data("first");
    servers.write_guest_data(1, "second");
}

#[test]
fn lost_guest_store_is_reported_and_never_comes_back_empty() {
    let mut servers = Servers::with_guest_data(1);
    servers.kill(0);
    fs::remove_dir_all(servers.data(0).join("server/store/guest-db")).expect("remove directory");
    servers.start(0, None);

    servers.create(0, &["configmap", "unaffected"]);
    let doctor = servers.subcommand(0, &["doctor"]);
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("its directory is missing"), "{doctor:?}");
    assert_fails(servers.subcommand(0, &["snapshot", "save"]), "its directory is missing");

    servers.kill(0);
    assert_fails(servers.subcommand(0, &["member", "reset"]), "pass --force to continue without");
    succeeded(servers.subcommand(0, &["member", "reset", "--force"]));
    servers.start(0, None);
    servers.write_guest_data(0, "second");
}

#[test]
fn restored_snapshot_replicates_its_data_to_new_servers() {
    let mut servers = Servers::with_guest_data(3);
    let file = servers.save();
    servers.write_guest_data(0, "later");
    (0..3).for_each(|server| servers.kill(server));

    // The new servers get the IDs of the old ones.
    let mut restored = Servers::form(0);
    restored.restore_with_key(&file, &servers.key_file(0));
    restored.grow_to(3);
    restored.wait_for_guest_voters(&[1, 2, 3]);
    restored.kill(0);
    restored.assert_guest_data("first");
}

/// `scripts/sample-store.sh` wrote the sample, which must never be regenerated.
#[test]
fn snapshot_of_format_3_is_restored() {
    let mut servers = Servers::form(0);
    let sample = root().join("tests/e2e/servers/formats/snapshot-3.snapshot");
    servers.restore_with_key(&sample, &sample.with_extension("keys"));

    replace_cas(&servers.data(0));
    servers.add(None);
    servers.assert_guest_data("second");
}

/// The sample was written by commit 77a2f7b0.
#[test]
fn key_value_data_of_an_earlier_release_moves_to_the_guest_store() {
    const VALUE: &str = "kept-Vb6nRt1XwE9kHs4JmQ7cYd2Z";
    let mut servers = unpack("3-key-value");
    servers.add(None);
    servers.wait_for_guest_voters(&[1]);
    assert_eq!(succeeded(servers.subcommand(0, &["kv", "get", "kept", "-n", "sample"])).0, VALUE);
    assert_eq!(succeeded(servers.subcommand(0, &["kv", "list", "-n", "sample"])).0.lines().count(), 1501);

    // The old copies are deleted in the background, and a rotation erases what was deleted.
    let store = servers.data(0).join("server/store");
    servers.poll(|| {
        succeeded(servers.subcommand(0, &["encryption", "rotate"]));
        servers.wait_for_rotation(0);
        if contains(&store, VALUE) { Err("the plaintext is still on the disk".to_owned()) } else { Ok(()) }
    });
}
