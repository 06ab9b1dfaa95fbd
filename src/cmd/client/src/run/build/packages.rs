//! Installs a project's packages when their manifest or lock file has changed.

use std::{fs, path::Path};

use sha2::{Digest, Sha256};

use super::{BuildError, INSTALL_NODE, Step};
use crate::{
    CliError,
    output::print_hint,
    platform::{NPM, NPM_SUFFIX},
};

const NPM_LOCK: &str = "package-lock.json";
/// The lock files of the other package managers.
const LOCKS: [(&str, &str); 4] =
    [("pnpm-lock.yaml", "pnpm"), ("yarn.lock", "yarn"), ("bun.lock", "bun"), ("bun.lockb", "bun")];

/// Installs `node_modules` with the package manager whose lock file the project has, or else with npm.
pub async fn install_npm(dir: &Path) -> Result<(), CliError> {
    if !dir.join("package.json").exists() {
        return Ok(());
    }

    let other = LOCKS.into_iter().find(|(lock, _)| dir.join(lock).exists() && !dir.join(NPM_LOCK).exists());
    let install = async {
        let mut npm = Step::new(dir, NPM, &["install", "--no-audit", "--no-fund"], INSTALL_NODE);
        if let Some((lock, manager)) = other {
            match Step::new(dir, &format!("{manager}{NPM_SUFFIX}"), &["install"], INSTALL_NODE).run().await {
                Err(BuildError::MissingTool { .. }) => {}
                result => return result,
            }
            print_hint(&format!("warning: {manager} is missing, so npm may install other versions than {lock} has"));
            // The other package managers accept conflicts between peer dependencies.
            npm.command.args(["--no-package-lock", "--legacy-peer-deps"]);
        }
        npm.run().await
    };
    let lock = other.map_or(NPM_LOCK, |(lock, _)| lock);
    install_if_changed(dir, &["package.json", lock], "node_modules", install).await
}

/// Runs `install` unless it has succeeded for this content of `inputs`, whose checksum stays in `packages`.
pub async fn install_if_changed(
    dir: &Path,
    inputs: &[&str],
    packages: &str,
    install: impl Future<Output = Result<Vec<u8>, BuildError>>,
) -> Result<(), CliError> {
    let checksum = || {
        let contents = inputs.iter().map(|input| fs::read(dir.join(input)).unwrap_or_default());
        hex::encode(contents.fold(Sha256::new(), Sha256::chain_update).finalize())
    };
    let packages = dir.join(packages);
    let stamp = packages.join(".coracle-installed");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == checksum()) {
        return Ok(());
    }

    // The installation may write the lock file.
    install.await?;
    fs::create_dir_all(packages).and_then(|()| fs::write(&stamp, checksum())).map_err(CliError::file(&stamp))
}
