//! Downloads a package from the cluster's registry, and installs its binary.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use component_base::blocking;
use fs_utils::{
    disk_budget::{BudgetedFile, DiskBudget, Writer},
    files,
};
use kube::Client;
use oci::Algorithm;

use crate::{archive::extract_binary, release::PACKAGE_BYTES_MAX};

/// The repository of the packages. It is outside all namespaces, so only administrators can push to it.
pub const REPOSITORY: &str = "coracle-release";

const BUFFER_BYTES: usize = 1 << 20;

/// The reason that a download has failed for good.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error("failed to download the package from the cluster's registry: {0}")]
    Registry(#[from] oci::Error),
    #[error("the release has an invalid checksum")]
    Checksum(#[from] oci::InvalidDigest),
    #[error("failed to store the package: {0}")]
    Disk(#[from] io::Error),
}

/// Creates `binary` from the package with the checksum `sha256`, unless it exists. An interrupted transfer is resumed
/// without limit, also by a later call.
pub async fn install(client: &Client, sha256: &str, binary: &Path, budget: DiskBudget) -> Result<(), DownloadError> {
    if binary.exists() {
        return Ok(());
    }
    let package = binary.with_file_name("package");
    binary.parent().map_or(Ok(()), files::create_private_dir)?;

    let repository = oci::Client::new(api_client::service(client)).repository(REPOSITORY);
    repository.save_blob(Algorithm::Sha256.parse_hex(sha256)?, PACKAGE_BYTES_MAX, &package, budget).await?;

    let binary = binary.to_owned();
    Ok(blocking::run(move || unpack(&package, &binary, budget)).await?)
}

/// The binary appears only once it is durable.
fn unpack(package: &Path, binary: &Path, budget: DiskBudget) -> io::Result<()> {
    let tarball = File::open(package)?;
    fs::remove_file(package)?;

    let partial = binary.with_extension("partial");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o755).open(&partial)?;
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, BudgetedFile::new(file, budget, Writer::Image));
    extract_binary(tarball, &mut output)?;
    output.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync_all()?;

    fs::rename(&partial, binary)?;
    binary.parent().map_or(Ok(()), files::sync_dir)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::Response;
    use http_body_util::Full;
    use oci::Digest;

    use super::*;
    use crate::archive::tests::tarball;

    /// Installs the package with `binary` from a registry that serves the package with `served`.
    async fn install_from(served: &[u8], path: &Path) -> Result<(), DownloadError> {
        let package = Bytes::from(tarball("coracle/bin/coracle", served));
        let respond = move |_| std::future::ready(Response::builder().body(Full::new(package.clone())));
        let sha256 = Digest::of(&tarball("coracle/bin/coracle", b"binary")).hex();
        install(&Client::new(tower::service_fn(respond), "default"), &sha256, path, DiskBudget::default()).await
    }

    #[tokio::test]
    async fn binary_is_extracted_from_the_package() {
        let dir = tempfile::tempdir().expect("create directory");
        let binary = dir.path().join("slot/coracle");

        install_from(b"binary", &binary).await.expect("install");

        assert_eq!(fs::read(&binary).expect("read binary"), b"binary");
    }

    #[tokio::test]
    async fn altered_package_is_not_unpacked() {
        let dir = tempfile::tempdir().expect("create directory");

        let result = install_from(b"trojan", &dir.path().join("coracle")).await;

        assert!(matches!(result, Err(DownloadError::Registry(oci::Error::WrongDigest { .. }))), "{result:?}");
        assert_eq!(fs::read_dir(&dir).expect("list directory").count(), 0);
    }
}
