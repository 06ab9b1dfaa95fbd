//! Servers whose store is damaged.

use std::{fs, path::PathBuf, process::Command};

use test_support::Process;

use super::Servers;
use crate::process::startup_error;

impl Servers {
    fn store(&self, server: usize) -> PathBuf {
        self.data(server).join("server/store")
    }

    /// Empties the WAL of the cluster's store, which RocksDB would open without an error.
    fn empty_wal(&self, server: usize) {
        let files = fs::read_dir(self.store(server).join("db")).expect("list directory");
        let logs =
            files.flatten().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|it| it == "log"));
        fs::write(logs.max().expect("a database has a WAL"), "").expect("empty file");
    }

    /// Waits until these are the voters of both stores.
    fn wait_for_voters(&self, ids: &[u64]) {
        self.wait_for_roster(ids);
        self.wait_for_guest_voters(ids);
    }

    /// Waits until these are the voters in every running server's `members.json`.
    fn wait_for_roster(&self, ids: &[u64]) {
        for server in self.running() {
            self.poll(|| {
                let text = fs::read_to_string(self.data(server).join("server/members.json")).unwrap_or_default();
                let roster: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
                let members = roster["members"].as_array().into_iter().flatten();
                let voters =
                    members.filter(|member| member["voter"] == true).filter_map(|member| member["id"].as_u64());
                if voters.eq(ids.iter().copied()) { Ok(()) } else { Err(text) }
            });
        }
    }

    fn wait_for_log(&self, server: usize, message: &str) {
        self.poll(|| {
            let log = fs::read_to_string(self.log(server)).unwrap_or_default();
            if log.contains(message) { Ok(()) } else { Err(format!("the log does not contain {message:?}")) }
        });
    }
}

#[test]
fn damaged_server_is_rebuilt_once_the_others_have_a_quorum() {
    let mut servers = Servers::with_guest_data(3);
    servers.create(0, &["configmap", "kept"]);
    servers.wait_for_voters(&[1, 2, 3]);

    // The first server has no --join.
    servers.kill(0);
    servers.kill(1);
    servers.empty_wal(0);
    let log = fs::File::create(servers.log(0)).expect("open log");
    servers.processes[0] = Some(Process::spawn(servers.command(0, None).stderr(log)));
    servers.wait_for_log(0, "waiting for a quorum of the other servers to rebuild it");
    assert!(!servers.store(0).join("db.damaged").exists());

    servers.start(1, None);
    servers.wait_for_voters(&[2, 3, 4]);
    assert!(servers.store(0).join("db.damaged/CURRENT").exists());

    // The guest store's damage is found while the server runs. The rebuilt server is now needed for the quorum.
    servers.kill(2);
    fs::write(servers.store(2).join("guest-db/CURRENT"), "").expect("empty file");
    servers.processes[2] = Some(Process::spawn(&mut servers.command(2, None)));
    servers.wait_for_voters(&[2, 4, 5]);

    servers.assert_all_exist(&["kept".to_owned()]);
    servers.assert_guest_data("first");
}

#[test]
fn follower_whose_store_was_rolled_back_is_rebuilt() {
    let mut servers = Servers::form(3);
    servers.wait_for_roster(&[1, 2, 3]);
    let is_rebuilt_under_the_same_leader = |attempt: u32| {
        let leader = servers.leader();
        let follower = (leader + 1) % 3;
        let store = servers.store(follower);
        let copy = store.with_extension("copy");
        servers.kill(follower);
        assert!(Command::new("cp").arg("-a").arg(&store).arg(&copy).status().expect("run cp").success());

        // The follower has to acknowledge this write, because the third server is down.
        let third = (leader + 2) % 3;
        servers.start(follower, None);
        servers.kill(third);
        servers.create(leader, &["configmap", &format!("kept-{attempt}")]);
        servers.start(third, None);

        servers.kill(follower);
        fs::remove_dir_all(&store).expect("remove directory");
        fs::rename(&copy, &store).expect("rename directory");
        servers.processes[follower] = Some(Process::spawn(&mut servers.command(follower, None)));
        servers.poll(|| {
            let is_rebuilt = store.join("db.damaged").exists();
            if is_rebuilt || servers.leader() != leader { Ok(is_rebuilt) } else { Err("no rebuild".to_owned()) }
        })
    };

    // Only the leader that received the acknowledgement detects the loss, and a stalled host can cause an election.
    assert!((0..3).any(is_rebuilt_under_the_same_leader));
    servers.wait_for_members("the new member is a voter", |members| {
        members.len() == 3 && members.iter().all(|member| member["voter"] == true)
    });
    servers.assert_all_exist(&["kept-0".to_owned()]);
}

#[test]
fn removed_server_does_not_rebuild_itself() {
    let mut servers = Servers::with_guest_data(3);
    servers.wait_for_voters(&[1, 2, 3]);
    servers.kill(2);
    servers.change_membership(0, &["remove", "3"]);
    fs::write(servers.store(2).join("db/CURRENT"), "").expect("empty file");

    let stderr = startup_error(servers.command(2, None));

    assert!(stderr.contains("it was removed from the cluster"), "{stderr}");
    assert_eq!(servers.members(0).len(), 2);
    assert!(!servers.store(2).join("db.damaged").exists());
}

#[test]
fn single_server_neither_rolls_back_nor_replaces_its_store() {
    let mut servers = Servers::form(1);
    servers.create(0, &["configmap", "kept"]);
    servers.kill(0);
    let assert_names_recovery = || {
        let stderr = startup_error(servers.command(0, None));
        assert!(stderr.contains("coracle snapshot restore"), "{stderr}");
    };

    servers.empty_wal(0);
    assert_names_recovery();
    assert!(servers.store(0).join("db/CURRENT").exists());

    fs::remove_dir_all(servers.store(0)).expect("remove directory");
    assert_names_recovery();
    assert!(!servers.store(0).join("db").exists());
}

#[test]
fn single_server_without_its_cas_stops_until_they_are_back() {
    let mut servers = Servers::form(1);
    servers.create(0, &["configmap", "kept"]);
    servers.kill(0);
    let pki = servers.data(0).join("server/pki");
    let backup = servers.data(0).join("backup");
    let assert_names_recovery = || {
        let stderr = startup_error(servers.command(0, None));
        assert!(stderr.contains("the cluster's CAs") && stderr.contains("coracle snapshot restore"), "{stderr}");
    };

    fs::rename(&pki, &backup).expect("move directory");
    assert_names_recovery();
    fs::create_dir(&pki).expect("the server has created nothing");
    assert_names_recovery();

    fs::rename(&backup, &pki).expect("the directory is still empty");
    servers.start(0, None);
    servers.retry_kubectl(0, &["get", "configmap", "kept"]);
}
