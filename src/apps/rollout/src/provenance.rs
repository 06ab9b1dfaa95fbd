//! The author, commit and time of a revision. The client records them, so they are no substitute for the audit log.

use std::{env, path::Path, process::Stdio};

use component_base::{Clock, SystemClock};
use jiff::Timestamp;
use k8s_openapi::api::{apps::v1::ReplicaSet, authentication::v1::SelfSubjectReview};
use kube::{Api, Client, ResourceExt, api::PostParams};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::Command;

const SUBJECT_CHARS_MAX: usize = 50;

/// The value of [`Self::ANNOTATION`], as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The login name, and the cluster's user if that differs.
    pub author: String,
    /// See [`describe_commit`].
    pub commit: Option<String>,
    /// When the revision was written or restored.
    pub time: Timestamp,
}

impl Provenance {
    /// The annotation of a Deployment, which its controller copies to the current ReplicaSet.
    pub const ANNOTATION: &str = "coracle.dev/provenance";

    /// Describes a change that the user makes now. People may share a kubeconfig, so the author includes the login name.
    pub async fn new(client: &Client, commit: Option<String>) -> Self {
        let review = Api::all(client.clone()).create(&PostParams::default(), &SelfSubjectReview::default()).await;
        let user = review.ok().and_then(|review| review.status?.user_info?.username);
        // A laptop's credentials are those of a ServiceAccount with the user's name.
        let user = user.as_deref().and_then(|user| user.rsplit(':').next());
        let login = env::var("USER").or_else(|_| env::var("USERNAME")).ok();

        let author = match (login.as_deref(), user) {
            (Some(login), Some(user)) if login != user => format!("{login} as {user}"),
            (login, user) => user.or(login).unwrap_or_default().to_owned(),
        };
        Self { author, commit, time: SystemClock.now() }
    }

    /// Returns the value of the annotation.
    pub fn encode(&self) -> String {
        json!(self).to_string()
    }

    pub(super) fn of(set: &ReplicaSet) -> Option<Self> {
        serde_json::from_str(set.annotations().get(Self::ANNOTATION)?).ok()
    }

    /// Sets the time to now, for a revision that is restored.
    pub(super) fn renew(self) -> Self {
        Self { time: SystemClock.now(), ..self }
    }
}

/// Returns the short hash and the subject of the commit that is checked out in `dir`. The hash ends in `-dirty` if tracked files differ.
pub async fn describe_commit(dir: &Path) -> Option<String> {
    let commit = git(dir, &["log", "-1", "--no-show-signature", "--format=%h %s"]).await?;
    let changes = git(dir, &["--no-optional-locks", "status", "--porcelain", "--untracked-files=no", "."]).await?;
    let (hash, subject) = commit.split_once(' ')?;
    let subject: String = subject.trim_end().chars().take(SUBJECT_CHARS_MAX).collect();
    Some(format!("{hash}{} {subject}", if changes.is_empty() { "" } else { "-dirty" }))
}

/// Returns the output of a Git command, if `dir` is in a repository and the command succeeds.
pub(crate) async fn git(dir: &Path, arguments: &[&str]) -> Option<String> {
    // On macOS, `git` may only be a prompt to install it. A bare repository has no `.git`.
    let is_repository = |dir: &Path| dir.join(".git").exists() || dir.join("HEAD").is_file();
    dir.canonicalize().ok()?.ancestors().find(|dir| is_repository(dir))?;

    let output = Command::new("git").args(arguments).current_dir(dir).stdin(Stdio::null()).output().await.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_keeps_its_format() {
        let sample = r#"{"author": "ana", "commit": "1a2b3c4 Add notes", "time": "2030-01-01T00:00:00Z"}"#;
        let set = json!({"metadata": {"annotations": {"coracle.dev/provenance": sample}}});

        let provenance = Provenance::of(&serde_json::from_value(set).unwrap()).unwrap();
        assert_eq!(json!(provenance), serde_json::from_str::<serde_json::Value>(sample).unwrap());
    }
}
