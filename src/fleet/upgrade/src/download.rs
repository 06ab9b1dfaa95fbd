//! Downloads a package from the cluster's registry, and installs its binary.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, Seek, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::Duration,
};

use component_base::{Backoff, blocking};
use fs_utils::{
    disk_budget::{BudgetedFile, DiskBudget, Writer},
    files,
};
use http::{Request, StatusCode, header};
use http_body_util::BodyExt;
use kube::{Client, client::Body};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::{archive::extract_binary, release::PACKAGE_BYTES_MAX};

/// The repository of the packages. It is outside all namespaces, so only administrators can push to it.
pub const REPOSITORY: &str = "coracle-release";

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
const BUFFER_BYTES: usize = 1 << 20;

/// The reason that a download has failed for good.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum DownloadError {
    #[error("the cluster's registry responded to the download with {0}")]
    Rejected(StatusCode),
    #[error("the downloaded package differs from its signed checksum")]
    Corrupt,
    #[error("failed to store the package: {0}")]
    Disk(#[from] io::Error),
}

enum AttemptError {
    Interrupted(String),
    Final(DownloadError),
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Final(error.into())
    }
}

fn interrupted(cause: impl ToString) -> AttemptError {
    AttemptError::Interrupted(cause.to_string())
}

/// Creates `binary` from the package with the checksum `sha256`, unless it exists. An interrupted transfer is resumed
/// without limit, also by a later call.
pub(crate) async fn install(
    client: &Client,
    sha256: &str,
    binary: &Path,
    budget: DiskBudget,
) -> Result<(), DownloadError> {
    if binary.exists() {
        return Ok(());
    }
    let package = binary.with_file_name("package");
    binary.parent().map_or(Ok(()), files::create_private_dir)?;

    // A partial download is not synced, so a power cut may have damaged it. Verifying it deletes it.
    if package.exists() {
        match download_and_unpack(client, sha256, &package, binary, budget).await {
            Err(DownloadError::Corrupt) => tracing::warn!("the resumed download is corrupt; starting it again"),
            result => return result,
        }
    }
    download_and_unpack(client, sha256, &package, binary, budget).await
}

async fn download_and_unpack(
    client: &Client,
    sha256: &str,
    package: &Path,
    binary: &Path,
    budget: DiskBudget,
) -> Result<(), DownloadError> {
    let path = format!("/v2/{REPOSITORY}/blobs/sha256:{sha256}");
    download(client, &path, package, PACKAGE_BYTES_MAX, budget).await?;

    let sha256 = sha256.to_owned();
    let package = package.to_owned();
    let binary = binary.to_owned();
    blocking::run(move || unpack(&package, &sha256, &binary, budget)).await
}

/// Appends the rest of the blob at the URL `path` to `file`. An interrupted transfer is resumed without limit.
///
/// # Errors
/// Fails if the request is rejected, the blob exceeds `size_max`, or the file cannot be written.
pub async fn download(
    client: &Client,
    path: &str,
    file: &Path,
    size_max: u64,
    budget: DiskBudget,
) -> Result<(), DownloadError> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        match resume(client, path, file, size_max, budget).await {
            Ok(()) => return Ok(()),
            Err(AttemptError::Final(error)) => return Err(error),
            Err(AttemptError::Interrupted(cause)) => tracing::warn!(path, cause, "failed to download a blob; retrying"),
        }
        backoff.wait().await;
    }
}

async fn resume(
    client: &Client,
    path: &str,
    file: &Path,
    size_max: u64,
    budget: DiskBudget,
) -> Result<(), AttemptError> {
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(file)?;
    let mut length = file.metadata()?.len();
    let request = Request::get(path).header(header::RANGE, format!("bytes={length}-"));
    let request = request.body(Body::empty()).map_err(io::Error::other)?;

    let response = timeout(IDLE_TIMEOUT, client.send(request)).await.map_err(interrupted)?.map_err(interrupted)?;
    match response.status() {
        StatusCode::PARTIAL_CONTENT => {}
        StatusCode::OK => {
            file.set_len(0)?;
            length = 0;
        }
        // An earlier attempt has received the last byte.
        StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
        status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            return Err(interrupted(status));
        }
        status => return Err(AttemptError::Final(DownloadError::Rejected(status))),
    }

    let mut output = BudgetedFile::new(file, budget, Writer::Image);
    let mut body = response.into_body();
    while let Some(frame) = timeout(IDLE_TIMEOUT, body.frame()).await.map_err(interrupted)? {
        let data = frame.map_err(interrupted)?.into_data().unwrap_or_default();
        length += data.len() as u64;
        if length > size_max {
            return Err(AttemptError::Final(DownloadError::Corrupt));
        }
        output.write_all(&data)?;
    }
    Ok(())
}

/// The binary appears only once it is verified and durable.
fn unpack(package: &Path, sha256: &str, binary: &Path, budget: DiskBudget) -> Result<(), DownloadError> {
    let mut tarball = File::open(package)?;
    fs::remove_file(package)?;
    let mut hasher = Sha256::new();
    io::copy(&mut tarball, &mut hasher)?;
    if format!("{:x}", hasher.finalize()) != sha256 {
        return Err(DownloadError::Corrupt);
    }

    let partial = binary.with_extension("partial");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o755).open(&partial)?;
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, BudgetedFile::new(file, budget, Writer::Image));
    tarball.rewind()?;
    extract_binary(tarball, &mut output)?;
    output.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync_all()?;

    fs::rename(&partial, binary)?;
    Ok(binary.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())?)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use futures::stream;
    use http::Response;
    use http_body_util::StreamBody;

    use super::*;
    use crate::archive::tests::tarball;

    const CHUNK_BYTES: usize = 1000;

    /// Serves `package`, and breaks every connection after one chunk. Also returns the requested offsets.
    fn registry(package: Vec<u8>) -> (Client, Arc<Mutex<Vec<usize>>>) {
        let offsets = Arc::new(Mutex::new(Vec::new()));
        let recorded = offsets.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let range = request.headers()[header::RANGE].to_str().expect("ASCII");
            let offset: usize = range.trim_start_matches("bytes=").trim_end_matches('-').parse().expect("an offset");
            recorded.lock().expect("not poisoned").push(offset);

            let chunk = Bytes::copy_from_slice(&package[offset..package.len().min(offset + CHUNK_BYTES)]);
            let status = if chunk.is_empty() { StatusCode::RANGE_NOT_SATISFIABLE } else { StatusCode::PARTIAL_CONTENT };
            let frames = [Ok(http_body::Frame::data(chunk)), Err(io::Error::from(io::ErrorKind::ConnectionReset))];
            std::future::ready(Response::builder().status(status).body(StreamBody::new(stream::iter(frames))))
        });
        (Client::new(service, "default"), offsets)
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_download_is_resumed_and_verified() {
        let dir = tempfile::tempdir().expect("create directory");
        let binary = dir.path().join("slot/coracle");
        let package = tarball("coracle/bin/coracle", b"binary");
        let sha256 = format!("{:x}", Sha256::digest(&package));
        let (client, offsets) = registry(package.clone());

        install(&client, &sha256, &binary, DiskBudget::default()).await.expect("install");

        assert_eq!(fs::read(&binary).expect("read binary"), b"binary");
        assert_eq!(*offsets.lock().expect("not poisoned"), [0, 1000, 2000, package.len()]);
    }

    #[tokio::test(start_paused = true)]
    async fn download_that_a_power_cut_has_damaged_starts_again() {
        let dir = tempfile::tempdir().expect("create directory");
        let binary = dir.path().join("coracle");
        let package = tarball("coracle/bin/coracle", b"binary");
        let sha256 = format!("{:x}", Sha256::digest(&package));
        let (client, _) = registry(package);
        fs::write(dir.path().join("package"), [0; CHUNK_BYTES]).expect("write package");

        install(&client, &sha256, &binary, DiskBudget::default()).await.expect("install");

        assert_eq!(fs::read(&binary).expect("read binary"), b"binary");
    }

    #[tokio::test(start_paused = true)]
    async fn altered_package_is_not_unpacked() {
        let dir = tempfile::tempdir().expect("create directory");
        let sha256 = format!("{:x}", Sha256::digest(tarball("coracle/bin/coracle", b"binary")));
        let (client, _) = registry(tarball("coracle/bin/coracle", b"trojan"));

        let result = install(&client, &sha256, &dir.path().join("coracle"), DiskBudget::default()).await;

        assert!(matches!(result, Err(DownloadError::Corrupt)), "{result:?}");
        assert_eq!(fs::read_dir(&dir).expect("list directory").count(), 0);
    }
}
