//! The CAs that a container's outgoing TLS connections trust: the node's, the cluster's and the container's own.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use fs_utils::confined_dir::{proc_fd_path, read_regular_file};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{Der, TrustAnchor},
};

use super::env_var;
use crate::filesystem::Filesystem;

/// The CA bundles of Debian, Fedora, openSUSE and Alpine.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];
const CLUSTER_CA: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
/// Limits on what is read from a container. A distribution's CAs are about 300 files and 1 MiB, duplicates included.
const PEM_BYTES_MAX: u64 = 4 << 20;
const FILES_PER_DIRECTORY_MAX: usize = 1024;

static NODE_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let pem = BUNDLES.iter().find_map(|path| read_regular_file(Path::new(path), PEM_BYTES_MAX).ok());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_pemfile::certs(&mut pem.unwrap_or_default().as_slice()).flatten());
    roots
});

/// The guest paths in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub(super) struct CaPaths {
    file: Option<PathBuf>,
    directories: Vec<PathBuf>,
}

impl CaPaths {
    pub fn from_env(env: &[(String, String)]) -> Self {
        let directories = env_var(env, "SSL_CERT_DIR").into_iter().flat_map(|list| list.split(':'));
        Self {
            file: env_var(env, "SSL_CERT_FILE").map(PathBuf::from),
            directories: directories.filter(|path| !path.is_empty()).map(PathBuf::from).collect(),
        }
    }
}

/// Returns the guest paths in which a container with `env` may have CA certificates, except the cluster's CA.
pub(crate) fn ca_locations(env: &[(String, String)]) -> Vec<PathBuf> {
    let CaPaths { file, directories } = CaPaths::from_env(env);
    file.into_iter().chain(directories).chain(BUNDLES.into_iter().chain(DIRECTORIES).map(PathBuf::from)).collect()
}

pub(super) fn client_config(filesystem: &Filesystem, paths: &CaPaths) -> ClientConfig {
    let mut roots: RootCertStore = NODE_ROOTS.roots.iter().map(borrow_anchor).collect();
    let mut certificates = HashSet::new();
    let mut remaining_bytes = PEM_BYTES_MAX;

    for path in container_files(filesystem, paths) {
        match filesystem.read(&path, remaining_bytes) {
            Ok(pem) => {
                remaining_bytes = remaining_bytes.saturating_sub(pem.len() as u64);
                certificates.extend(rustls_pemfile::certs(&mut pem.as_slice()).flatten());
            }
            Err(error) if paths.file.as_ref() == Some(&path) => {
                tracing::warn!(?path, %error, "failed to read a container's SSL_CERT_FILE");
            }
            Err(_) => {}
        }
    }
    roots.add_parsable_certificates(certificates);

    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .with_root_certificates(roots)
        .with_no_client_auth()
}

/// Lists the guest paths that may contain CA certificates, the configured ones first.
fn container_files(filesystem: &Filesystem, paths: &CaPaths) -> Vec<PathBuf> {
    let list = |directory: &Path| list_directory(filesystem, directory).unwrap_or_default();

    let mut files = vec![PathBuf::from(CLUSTER_CA)];
    files.extend(paths.file.clone());
    files.extend(paths.directories.iter().flat_map(|directory| list(directory)));
    files.extend(BUNDLES.map(PathBuf::from));
    files.extend(DIRECTORIES.iter().flat_map(|directory| list(Path::new(directory))));
    files
}

fn list_directory(filesystem: &Filesystem, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let fd = filesystem.open_dir(directory)?;
    let entries = std::fs::read_dir(proc_fd_path(&fd))?.take(FILES_PER_DIRECTORY_MAX);
    entries.map(|entry| Ok(directory.join(entry?.file_name()))).collect()
}

/// Copies a trust anchor without its bytes, which all containers share.
fn borrow_anchor(anchor: &'static TrustAnchor<'static>) -> TrustAnchor<'static> {
    TrustAnchor {
        subject: Der::from_slice(&anchor.subject),
        subject_public_key_info: Der::from_slice(&anchor.subject_public_key_info),
        name_constraints: anchor.name_constraints.as_deref().map(Der::from_slice),
    }
}
