//! Installs a project's packages when their manifest or lock file has changed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};

use super::{BuildError, INSTALL_NODE, Step};
use crate::{
    Error, Reporter,
    detect::{parent, read_package},
    platform::{NPM, NPM_SUFFIX},
};

/// Lock files and their package managers, in order of precedence.
const LOCKS: [(&str, &str); 5] = [
    ("package-lock.json", NPM),
    ("pnpm-lock.yaml", "pnpm"),
    ("yarn.lock", "yarn"),
    ("bun.lock", "bun"),
    ("bun.lockb", "bun"),
];
const YARN_BERRY: &str = "@yarnpkg/cli-dist";

/// The package manager whose lock file a project has, or else npm.
pub struct PackageManager {
    pub name: &'static str,
    /// It need not exist.
    pub lock: PathBuf,
}

impl PackageManager {
    pub fn of(dir: &Path) -> Self {
        let (lock, name) = find_lock(dir).unwrap_or_else(|| (dir.join(LOCKS[0].0), NPM));
        Self { name, lock }
    }

    /// Whether it is Yarn 2 or later, which has other options.
    pub fn is_yarn_berry(&self) -> bool {
        manager_package(&self.lock, self.name).starts_with(YARN_BERRY)
    }

    /// Runs it in `dir`. npm fetches a package manager that is not installed, because it would itself ignore the locked versions.
    pub async fn run(
        &self,
        dir: &Path,
        arguments: &[&str],
        env: &[(&str, &str)],
        reporter: &Reporter,
    ) -> Result<(), BuildError> {
        let run = async |program: &str, arguments: &[&str]| {
            let mut step = Step::new(dir, program, arguments, INSTALL_NODE);
            step.command.envs(env.iter().copied());
            step.run(reporter).await.map(drop)
        };

        let suffix = if [NPM, "bun"].contains(&self.name) { "" } else { NPM_SUFFIX };
        match run(&format!("{}{suffix}", self.name), arguments).await {
            Err(BuildError::MissingTool { .. }) if self.name != NPM => {
                let package = format!("--package={}", manager_package(&self.lock, self.name));
                run(NPM, &[&["exec", "--yes", &package, "--", self.name], arguments].concat()).await
            }
            result => result,
        }
    }
}

/// Installs `node_modules` with the project's package manager.
pub async fn install_npm(dir: &Path, reporter: &Reporter) -> Result<(), Error> {
    if !dir.join("package.json").exists() {
        return Ok(());
    }

    let manager = PackageManager::of(dir);
    let arguments: &[&str] = if manager.name == NPM { &["install", "--no-audit", "--no-fund"] } else { &["install"] };
    let inputs = [dir.join("package.json"), manager.lock.clone()];
    install_if_changed(&inputs, &dir.join("node_modules"), manager.run(dir, arguments, &[], reporter)).await
}

/// Returns the project's lock file and its package manager. That of a workspace's member is in a parent directory.
fn find_lock(dir: &Path) -> Option<(PathBuf, &'static str)> {
    let is_workspace = |root: &Path| {
        root.join("pnpm-workspace.yaml").exists() || read_package(root).is_ok_and(|it| !it["workspaces"].is_null())
    };
    let roots = dir.ancestors().filter(|root| *root == dir || is_workspace(root));
    let mut locks = roots.flat_map(|root| LOCKS.map(|(lock, manager)| (root.join(lock), manager)));
    locks.find(|(lock, _)| lock.exists())
}

/// Returns the npm package with the release of `manager` that the project declares, or else one that reads `lock`.
fn manager_package(lock: &Path, manager: &str) -> String {
    let package = read_package(parent(lock)).unwrap_or_default();
    let declared = package["packageManager"].as_str().and_then(|name| name.strip_prefix(manager)?.strip_prefix('@'));
    let text = fs_utils::text::read(lock).unwrap_or_default();
    let format = text.strip_prefix("lockfileVersion: ").map(|rest| rest.trim_start_matches(['\'', '"']));

    let version = declared.and_then(|version| version.split('+').next()).unwrap_or(match (manager, format) {
        ("pnpm", Some(format)) if format.starts_with("5.") => "7",
        ("pnpm", Some(format)) if format.starts_with("6.") => "8",
        ("pnpm", _) => "10",
        ("yarn", _) if text.contains("\n__metadata:") => "4",
        _ => "1",
    });
    let name = if manager == "yarn" && !version.starts_with('1') { YARN_BERRY } else { manager };
    format!("{name}@{version}")
}

/// Runs `install` unless it has succeeded for this content of `inputs`, whose checksum stays in `packages`.
pub async fn install_if_changed<T>(
    inputs: &[PathBuf],
    packages: &Path,
    install: impl Future<Output = Result<T, BuildError>>,
) -> Result<(), Error> {
    let checksum = || {
        let contents = inputs.iter().map(|input| fs::read(input).unwrap_or_default());
        hex::encode(contents.fold(Sha256::new(), Sha256::chain_update).finalize())
    };
    let stamp = packages.join(".coracle-installed");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == checksum()) {
        return Ok(());
    }

    // The installation may write the lock file.
    install.await?;
    fs::create_dir_all(packages).and_then(|()| fs::write(&stamp, checksum())).map_err(Error::file(&stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_manager_has_the_declared_release_or_one_that_reads_the_lock_file() {
        let dir = tempfile::tempdir().unwrap();
        let package = |manager, text| {
            fs::write(dir.path().join("lock"), text).unwrap();
            manager_package(&dir.path().join("lock"), manager)
        };
        assert_eq!(package("pnpm", "lockfileVersion: '6.0'"), "pnpm@8");
        assert_eq!(package("yarn", "# yarn lockfile v1"), "yarn@1");
        assert_eq!(package("yarn", "# A comment.\n__metadata:"), "@yarnpkg/cli-dist@4");

        fs::write(dir.path().join("package.json"), r#"{"packageManager": "pnpm@9.1.0+sha256.ab"}"#).unwrap();
        assert_eq!(package("pnpm", "lockfileVersion: '6.0'"), "pnpm@9.1.0");
    }

    #[test]
    fn lock_file_of_a_parent_counts_only_in_a_workspace() {
        let root = tempfile::tempdir().unwrap();
        let member = root.path().join("apps/api");
        fs::write(root.path().join("pnpm-lock.yaml"), "").unwrap();
        assert_eq!(find_lock(&member), None);

        fs::write(root.path().join("pnpm-workspace.yaml"), "").unwrap();
        assert_eq!(find_lock(&member), Some((root.path().join("pnpm-lock.yaml"), "pnpm")));
    }
}
