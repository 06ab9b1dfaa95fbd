//! `members.json`, a copy of the membership outside the store, with which a damaged server finds its peers.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::files;
use raft::Member;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::identity::Identity;

/// The file's name, in the directory of the server's identity.
const FILE: &str = "members.json";

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The cluster ID.
    pub cluster: String,
    /// The ID of the member that wrote the file.
    pub id: u64,
    pub members: Vec<Member>,
}

impl Roster {
    /// Returns `None` if the file is missing or damaged. The running server writes it again.
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        files::write_private(&dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }

    pub fn delete(dir: &Path) {
        super::remove(&dir.join(FILE));
    }

    /// Returns the members on other hosts than that of member `id`. The file may predate that member's rebuild.
    pub fn others(&self, id: u64) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.id != id && member.id != self.id)
    }

    pub(super) fn has_quorum_without(&self, id: u64) -> bool {
        let voters = self.members.iter().filter(|member| member.voter).count();
        self.others(id).filter(|member| member.voter).count() > voters / 2
    }
}

/// Writes the file whenever the membership differs from it, until the store closes.
pub async fn keep_updated(dir: PathBuf, identity: Identity, mut membership: watch::Receiver<Vec<Member>>) {
    let without_status =
        |member: &Member| Member { leader: false, corrupt: false, disk_full: false, silent: false, ..member.clone() };
    let mut written = Roster::read(&dir);
    loop {
        let members = membership.borrow_and_update().iter().map(without_status).collect();
        let roster = Roster { cluster: identity.cluster.clone(), id: identity.id, members };

        // A learner replays the memberships from before it was added.
        let is_member = roster.members.iter().any(|member| member.id == identity.id);
        if is_member && written.as_ref() != Some(&roster) {
            let dir = dir.clone();
            let write = tokio::task::spawn_blocking(move || roster.write(&dir).map(|()| roster));
            match write.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(roster) => written = Some(roster),
                Err(error) => tracing::warn!(%error, "failed to write {FILE}"),
            }
        }

        if membership.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the roster of member 1.
    pub fn roster(voters: &[u64], learners: &[u64]) -> Roster {
        let member = |id: &u64| Member {
            id: *id,
            server: raft::Server::default(),
            voter: voters.contains(id),
            leader: false,
            corrupt: false,
            disk_full: false,
            silent: false,
        };
        Roster { cluster: String::new(), id: 1, members: voters.iter().chain(learners).map(member).collect() }
    }

    #[test]
    fn quorum_counts_only_the_other_voters() {
        for (voters, learners, expected) in [
            (&[1][..], &[][..], false),
            (&[1], &[2, 3], false),
            (&[1, 2], &[3], false),
            (&[2], &[1], true),
            (&[1, 2, 3], &[], true),
        ] {
            assert_eq!(roster(voters, learners).has_quorum_without(1), expected, "{voters:?} {learners:?}");
        }
    }

    #[test]
    fn sample_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let sample = r#"{"cluster": "c", "id": 1, "members": [{"id": 2, "voter": true, "leader": false,
            "server": {"name": "s2", "peer_address": "10.0.0.2:6443", "api_address": "10.0.0.2:6443", "level": 3}}]}"#;
        fs::write(dir.path().join(FILE), sample).unwrap();

        let roster = Roster::read(dir.path()).unwrap();

        assert!(roster.others(1).map(|member| member.server.peer_address.as_str()).eq(["10.0.0.2:6443"]));
    }
}
