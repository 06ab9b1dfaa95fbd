//! Installs a project's packages when their manifest or lock file has changed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sha2::{Digest, Sha256};

use super::{BuildError, INSTALL_NODE, Step};
use crate::{
    CliError,
    output::print_hint,
    platform::{NPM, NPM_SUFFIX},
    run::read_package,
};

/// Lock files and their package managers, in order of precedence.
const LOCKS: [(&str, &str); 5] = [
    ("package-lock.json", NPM),
    ("pnpm-lock.yaml", "pnpm"),
    ("yarn.lock", "yarn"),
    ("bun.lock", "bun"),
    ("bun.lockb", "bun"),
];

/// Installs `node_modules` with the package manager whose lock file the project has, or else with npm.
pub async fn install_npm(dir: &Path) -> Result<(), CliError> {
    if !dir.join("package.json").exists() {
        return Ok(());
    }

    let (lock, manager) = find_lock(dir).unwrap_or_else(|| (dir.join(LOCKS[0].0), NPM));
    let install = async {
        let mut npm = Step::new(dir, NPM, &["install", "--no-audit", "--no-fund"], INSTALL_NODE);
        if manager != NPM {
            let program = format!("{manager}{}", if manager == "bun" { "" } else { NPM_SUFFIX });
            let fix = "install it, because npm cannot install this workspace's packages";
            match Step::new(dir, &program, &["install"], fix).run().await {
                Err(BuildError::MissingTool { .. }) if !has_workspace_dependencies(dir) => {}
                result => return result,
            }
            print_hint(&format!(
                "warning: {manager} is missing, so npm may install other versions than the locked ones"
            ));
            // The other package managers accept conflicts between peer dependencies.
            npm.command.args(["--no-package-lock", "--legacy-peer-deps"]);
        }
        npm.run().await
    };
    install_if_changed(&[dir.join("package.json"), lock], &dir.join("node_modules"), install).await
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

fn has_workspace_dependencies(dir: &Path) -> bool {
    let text = fs_utils::text::read(&dir.join("package.json")).unwrap_or_default();
    ["\"workspace:", "\"catalog:"].iter().any(|protocol| text.contains(protocol))
}

/// Runs `install` unless it has succeeded for this content of `inputs`, whose checksum stays in `packages`.
pub async fn install_if_changed(
    inputs: &[PathBuf],
    packages: &Path,
    install: impl Future<Output = Result<Vec<u8>, BuildError>>,
) -> Result<(), CliError> {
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
    fs::create_dir_all(packages).and_then(|()| fs::write(&stamp, checksum())).map_err(CliError::file(&stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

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
