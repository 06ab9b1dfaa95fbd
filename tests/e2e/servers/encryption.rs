//! Encryption of Secrets at rest: migration, key rotation and lost keys.

use std::{fs, path::PathBuf};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{Servers, formats};
use crate::{plaintext::Plaintext, process::startup_error};

/// Every value that `scripts/sample-store.sh` writes to a Secret: the current ones, then the overwritten and deleted.
const KEPT: &str = "kept-Qm7vXz2LpR9aTc4WyH8dNf3JsB6g";
const CHANGED: &str = "changed-Zk5uEo1VbM8qGx3YtD7hCr2LwN9f";
const OBSOLETE: [&str; 2] = ["overwritten-Hp4iSj6KcU0eAv9RmF2nXb7TgW5y", "deleted-Lt8wOd3PzI6rBy1QkV4mJh9EsC2x"];

impl Servers {
    pub(super) fn key_file(&self, server: usize) -> PathBuf {
        self.data(server).join("server/encryption/keys")
    }

    /// Waits until no rotation is in progress, and returns the ID of the active key.
    pub(super) fn wait_for_rotation(&self, server: usize) -> String {
        self.poll(|| {
            let output = self.subcommand(server, &["encryption", "status", "-o", "json"]);
            let status: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
            let key = status["activeKey"].as_str().filter(|_| status["phase"] == "Complete");
            key.map(str::to_owned).ok_or_else(|| status.to_string())
        })
    }

    /// Asserts that every running server returns the Secrets of a sample.
    pub(super) fn assert_sample_secrets(&self) {
        let template = "jsonpath={range .items[*]}{.metadata.name}={.data.value} {end}";
        let expected = format!("changed={} kept={} ", STANDARD.encode(CHANGED), STANDARD.encode(KEPT));
        for server in self.running() {
            assert_eq!(self.retry_kubectl(server, &["-n", "sample", "get", "secrets", "-o", template]), expected);
        }
    }

    fn assert_only_key(&self, id: &str) {
        for server in self.running() {
            let file = fs::read_to_string(self.key_file(server)).expect("read key file");
            let ids: Vec<_> = file.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
            assert_eq!(ids, [id], "server {server}");
        }
    }
}

/// The sample was written by commit 327d379.
#[test]
fn unencrypted_store_keeps_its_secrets_and_their_plaintext_leaves_the_disk() {
    let mut servers = formats::unpack("2-secrets");
    let values = [KEPT, CHANGED, OBSOLETE[0], OBSOLETE[1]].map(Plaintext::new);
    for value in &values {
        assert!(!value.files(&servers.data(0)).is_empty(), "the search must find the value in the sample");
        assert_eq!(value.column_families(&servers.data(0)).len(), 2, "in the Raft log and in the keyspace");
    }

    servers.add(None);
    servers.assert_sample_secrets();
    servers.wait_for_rotation(0);
    servers.kill(0);
    values.iter().for_each(|value| value.assert_not_on_server(&servers.data(0)));

    // A server whose key is lost or corrupt does not start, and changes nothing.
    let path = servers.key_file(0);
    let keys = fs::read_to_string(servers.key_file(0)).expect("read key file");
    fs::remove_file(&path).expect("remove key file");
    let stderr = startup_error(servers.command(0, None));
    assert!(stderr.contains("failed to find encryption key") && stderr.contains("encryption/keys"), "{stderr}");
    assert!(!path.exists());

    let truncated = &keys[..keys.len() - 5];
    fs::write(&path, truncated).expect("write key file");
    let stderr = startup_error(servers.command(0, None));
    assert!(stderr.contains("the key in line 2 is corrupt") && stderr.contains("backup"), "{stderr}");
    assert_eq!(fs::read_to_string(&path).expect("read key file"), truncated);

    fs::write(&path, keys).expect("write key file");
    servers.start(0, None);
    servers.assert_sample_secrets();
}

#[test]
fn rotation_on_three_servers_survives_crashes_and_erases_the_old_key() {
    let mut servers = formats::unpack("2-secrets");
    servers.grow_to(3);
    let first = servers.wait_for_rotation(0);
    servers.assert_only_key(&first);

    // The new key is not used while a server lacks it.
    servers.kill(2);
    servers.poll(|| {
        let output = servers.subcommand(0, &["encryption", "rotate", "--timeout", "1s"]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let expected = format!("Active key: {first}\nRotation: Distributing, waiting for s2 (ID 3)");
        if !output.status.success() && stderr.contains(&expected) { Ok(()) } else { Err(stderr) }
    });
    servers.assert_sample_secrets();

    // That server returns without its key file, and the leader crashes in whichever phase follows.
    fs::remove_file(servers.key_file(2)).expect("remove key file");
    let leader = servers.leader();
    servers.start(2, None);
    servers.kill(leader);
    servers.assert_sample_secrets();
    servers.start(leader, None);
    let second = servers.wait_for_rotation(0);
    servers.assert_only_key(&second);

    servers.poll(|| {
        let output = servers.subcommand(1, &["encryption", "rotate"]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let third = servers.wait_for_rotation(0);
    assert!(first != second && second != third && third != first);
    servers.assert_only_key(&third);
    servers.assert_sample_secrets();

    (0..3).for_each(|server| servers.kill(server));
    for server in 0..3 {
        let data = servers.data(server);
        [KEPT, CHANGED, OBSOLETE[0], OBSOLETE[1]]
            .iter()
            .for_each(|value| Plaintext::new(value).assert_not_on_server(&data));
    }
}
