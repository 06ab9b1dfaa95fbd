//! The project that owns an app. An app's URL, secrets and data belong to its name, which another project may have by chance.
//!
//! The record is a ConfigMap that outlives the app, as its data does. It prevents mistakes, and is no access control.

use std::{fmt, path::Path};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{AppClient, Error, objects::MANAGER, provenance::git};

/// An app's name has no dot, so no object of another app has the name of the record.
const SUFFIX: &str = ".owner";
const KEY: &str = "project.json";

/// The identity of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Owner {
    /// The absolute path of its checkout.
    directory: String,
    /// Its path in its Git repository.
    path: String,
    /// The `origin` of that repository as `HOST/PATH`, unless that is a local directory.
    remote: Option<String>,
    /// The first commit of that repository, which a shallow clone may lack.
    first_commit: Option<String>,
}

impl Owner {
    /// Identifies the project in `dir`.
    pub async fn of(dir: &Path) -> Self {
        let line = async |dir: &Path, arguments: &[&str]| Some(git(dir, arguments).await?.trim_end().to_owned());
        let (path, origin, head, is_shallow) = tokio::join!(
            line(dir, &["rev-parse", "--show-prefix"]),
            line(dir, &["remote", "get-url", "origin"]),
            line(dir, &["rev-parse", "--verify", "HEAD"]),
            line(dir, &["rev-parse", "--is-shallow-repository"]),
        );
        let local_origin = origin.as_deref().map(|url| Path::new(url.trim_start_matches("file://")));
        let local_origin = local_origin.filter(|path| path.has_root() || path.starts_with(".."));

        let history = if is_shallow.as_deref() == Some("true") { local_origin } else { Some(dir) };
        let first_commit = match history.zip(head) {
            Some((history, head)) => line(history, &["rev-list", "--first-parent", "--max-parents=0", &head]).await,
            None => None,
        };
        Self {
            directory: dir.canonicalize().unwrap_or_else(|_| dir.to_owned()).display().to_string(),
            path: path.unwrap_or_default(),
            remote: origin.as_deref().filter(|_| local_origin.is_none()).and_then(normalize),
            first_commit,
        }
    }

    /// Returns the owner of `app`. An app has none before its first deployment from a project, or for a user who may not read it.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn read(app: &AppClient) -> kube::Result<Option<Self>> {
        match app.api::<ConfigMap>().get_opt(&format!("{}{SUFFIX}", app.name)).await {
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
            record => Ok(Self::from_record(&json!(record?)).map(|(_, owner)| owner)),
        }
    }

    /// Returns the name of the app and its owner, if `object` is a [record](Self::record).
    pub fn from_record(object: &Value) -> Option<(&str, Self)> {
        let app = object["metadata"]["name"].as_str()?.strip_suffix(SUFFIX)?;
        Some((app, serde_json::from_str(object["data"][KEY].as_str()?).ok()?))
    }

    /// Returns the manifest that makes this project the owner of an app.
    pub fn record(&self, namespace: &str, app: &str) -> Value {
        let annotations = json!({"coracle.dev/prune": "false"});
        let metadata = json!({"name": format!("{app}{SUFFIX}"), "namespace": namespace, "annotations": annotations});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {KEY: json!(self).to_string()}})
    }

    /// Checks that this project may change the app `name`, whose owner is `recorded`.
    ///
    /// # Errors
    /// Fails if that is another project.
    pub fn check(&self, name: &str, recorded: Option<Self>) -> Result<(), Error> {
        match recorded.filter(|recorded| !self.is_same(recorded)) {
            Some(owner) => Err(Error::OtherProject { name: name.to_owned(), owner: owner.to_string() }),
            None => Ok(()),
        }
    }

    /// Makes this project the owner of `app`, whose namespace must exist. Does nothing for a user who may not write ConfigMaps.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn claim(&self, app: &AppClient) -> kube::Result<()> {
        let record = Patch::Apply(self.record(&app.namespace, &app.name));
        let parameters = PatchParams::apply(MANAGER).force();
        match app.api::<ConfigMap>().patch(&format!("{}{SUFFIX}", app.name), &parameters, &record).await {
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(()),
            result => result.map(drop),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        // Remotes decide, because CI checks out every repository in one directory, and copies of a template share their first commit.
        if let Some((remote, other_remote)) = self.remote.as_ref().zip(other.remote.as_ref()) {
            return remote == other_remote && self.path == other.path;
        }

        let has_same_history = self.first_commit.is_some() && self.first_commit == other.first_commit;
        self.directory == other.directory || (has_same_history && self.path == other.path)
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remote {
            Some(remote) => formatter.write_str(format!("{remote}/{}", self.path).trim_end_matches('/')),
            None => formatter.write_str(&self.directory),
        }
    }
}

/// Returns `HOST/PATH` for the URL of a remote, or its `USER@HOST:PATH`. Its credentials must not be recorded.
fn normalize(url: &str) -> Option<String> {
    let (address, separator) = url.split_once("://").map_or((url, ':'), |(_, address)| (address, '/'));
    let (host, path) = address.rsplit('@').next()?.split_once(separator)?;
    let host = host.split(':').next()?;
    let path = path.split('?').next()?.trim_matches('/').trim_end_matches(".git");
    Some(format!("{host}/{path}").to_lowercase())
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    /// Runs a script in a new directory, and returns whether it leaves one project in each pair of directories.
    async fn are_same<const N: usize>(script: &str, pairs: [[&str; 2]; N]) -> Vec<bool> {
        let root = tempfile::tempdir().unwrap();
        let prelude = r#"git() { command git -c user.name=Ana -c user.email=ana@example.test "$@"; }
            repository() { mkdir -p $1/backend $1/admin/backend; echo $1 | tee $1/backend/a >$1/admin/backend/a
                git init -q $1; git -C $1 add .; git -C $1 commit -qm Start; git -C $1 commit -qm Next --allow-empty; }"#;
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{prelude}\n{script}")]).env("GIT_CONFIG_GLOBAL", "/dev/null");
        assert!(command.current_dir(root.path()).status().unwrap().success());

        let mut results = Vec::new();
        for [left, right] in pairs {
            let [left, right] = [left, right].map(|dir| fs::canonicalize(root.path().join(dir)).unwrap());
            results.push(Owner::of(&left).await.is_same(&Owner::of(&right).await));
        }
        results
    }

    #[tokio::test]
    async fn clones_and_worktrees_are_one_project() {
        let script = "repository shop; git clone -q shop clone; git -C shop worktree add -q ../tree
            git clone -q --bare shop bare; git clone -q --depth 1 file://$PWD/bare shallow
            git clone -q --depth 1 file://$PWD/shop ci; git -C ci remote set-url origin https://ci:token@git.test/team/shop.git
            git -C shop remote add origin git@git.test:team/shop";
        let pairs = ["clone/backend", "tree/backend", "shallow/backend", "ci/backend"].map(|dir| ["shop/backend", dir]);
        assert_eq!(are_same(script, pairs).await, [true; 4]);
    }

    #[tokio::test]
    async fn other_repositories_and_directories_are_other_projects() {
        let script = "repository shop; repository blog; mkdir -p a/backend b/backend; cp -r shop copy
            git -C shop remote add origin git@git.test:shop; git -C copy remote add origin git@git.test:copy";
        let pairs = [
            ["shop/backend", "blog/backend"],
            ["shop/backend", "copy/backend"],
            ["shop/backend", "shop/admin/backend"],
            ["blog/backend", "blog/admin/backend"],
            ["a/backend", "b/backend"],
        ];
        assert_eq!(are_same(script, pairs).await, [false; 5]);
    }

    #[test]
    fn remote_has_no_scheme_port_or_credentials() {
        for url in ["https://ci:se/cret@Git.test/a/b.git", "ssh://git@git.test:22/a/b/", "git@git.test:a/b.git"] {
            assert_eq!(normalize(url).as_deref(), Some("git.test/a/b"), "{url}");
        }
    }

    #[test]
    fn stored_record_opens_whole_and_its_directory_may_lack_git() {
        let project =
            r#"{"directory":"/shop/backend","firstCommit":"1a2b","path":"backend/","remote":"git.test/shop"}"#;
        let record = json!({"metadata": {"name": "backend.owner"}, "data": {"project.json": project}});

        let (app, owner) = Owner::from_record(&record).unwrap();
        assert_eq!((app, json!(owner)), ("backend", serde_json::from_str(project).unwrap()));
        assert!(owner.is_same(&Owner { directory: "/shop/backend".to_owned(), ..Owner::default() }));
    }
}
