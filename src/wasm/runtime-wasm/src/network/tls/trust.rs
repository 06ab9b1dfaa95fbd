//! The CAs that a container's outgoing TLS connections trust: the node's, the cluster's and the container's own.

use std::{
    collections::BTreeSet,
    fs::File,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use fs_utils::confined_dir::{proc_fd_path, read_regular_file};
use net_utils::tls::{CertificateCheck, ServerCertificate, TrustBundle};
use parking_lot::Mutex;
use rustls::{
    CertificateError,
    client::danger::ServerCertVerified,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::{filesystem::Filesystem, network::env_var};

/// The CA bundles of Debian, Fedora, openSUSE and Alpine. Guests trust the first one that the process can read.
pub const CA_BUNDLES: [&str; 4] = [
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
/// New connections check a container's CAs for changes at most this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The check misses a file that is edited in place in a directory, so the files are also read at this interval.
const RELOAD_INTERVAL: Duration = Duration::from_secs(300);

static NODE_BUNDLE: LazyLock<Option<Arc<TrustBundle>>> = LazyLock::new(|| {
    let pem = CA_BUNDLES.iter().find_map(|path| read_regular_file(Path::new(path), PEM_BYTES_MAX).ok())?;
    parse_bundle(&[pem])
});

/// The CAs that a container trusts by default.
pub(super) struct PodCas {
    paths: CaPaths,
    loaded: Mutex<Option<LoadedCas>>,
}

struct LoadedCas {
    read_at: Instant,
    checked_at: Instant,
    fingerprint: u64,
    hash: u64,
    bundle: Option<Arc<TrustBundle>>,
}

impl PodCas {
    pub fn from_env(env: &[(String, String)]) -> Self {
        Self { paths: CaPaths::from_env(env), loaded: Mutex::default() }
    }

    /// Returns a hash that changes with the CAs, and the container's and the node's bundle.
    pub fn load(&self, filesystem: &Filesystem) -> (u64, Vec<Arc<TrustBundle>>) {
        let mut loaded = self.loaded.lock();
        let current = match loaded.take() {
            Some(recent) if recent.checked_at.elapsed() < CHECK_INTERVAL => recent,
            Some(cas) if cas.read_at.elapsed() < RELOAD_INTERVAL && cas.fingerprint == self.fingerprint(filesystem) => {
                LoadedCas { checked_at: Instant::now(), ..cas }
            }
            previous => self.read(filesystem, previous),
        };

        let current = loaded.insert(current);
        (current.hash, current.bundle.iter().chain(NODE_BUNDLE.as_ref()).cloned().collect())
    }

    /// Hashes the metadata of the CA locations, without listing the directories. The kubelet updates a volume by
    /// replacing its `..data` symlink, which changes the directory's ctime and the files' inodes.
    fn fingerprint(&self, filesystem: &Filesystem) -> u64 {
        let files = self.paths.file.as_deref().into_iter().chain(CA_BUNDLES.map(Path::new));
        let files = files.map(|path| filesystem.metadata(path));
        let directories = self.paths.directories.iter().map(PathBuf::as_path).chain(DIRECTORIES.map(Path::new));
        let directories = directories.map(|path| filesystem.open_dir(path).and_then(|fd| File::from(fd).metadata()));
        let stamps: Vec<_> = files
            .chain(directories)
            .map(|metadata| metadata.ok().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec())))
            .collect();

        // This file may be deferred, and then has no metadata.
        let cluster_ca = filesystem.read(Path::new(CLUSTER_CA), PEM_BYTES_MAX).ok();
        BuildHasherDefault::<DefaultHasher>::default().hash_one((stamps, cluster_ca))
    }

    fn read(&self, filesystem: &Filesystem, previous: Option<LoadedCas>) -> LoadedCas {
        // Taken first, so that a change during the reads causes another reload.
        let fingerprint = self.fingerprint(filesystem);
        let mut files = Vec::new();
        let mut remaining_bytes = PEM_BYTES_MAX;
        for path in container_files(filesystem, &self.paths) {
            match filesystem.read(&path, remaining_bytes) {
                Ok(pem) => {
                    remaining_bytes = remaining_bytes.saturating_sub(pem.len() as u64);
                    files.push(pem);
                }
                Err(error) if previous.is_none() && self.paths.file.as_ref() == Some(&path) => {
                    tracing::warn!(?path, %error, "failed to read a container's SSL_CERT_FILE");
                }
                Err(_) => {}
            }
        }

        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&files);
        let bundle = match previous {
            Some(previous) if previous.hash == hash => previous.bundle,
            _ => parse_bundle(&files),
        };
        let now = Instant::now();
        LoadedCas { read_at: now, checked_at: now, fingerprint, hash, bundle }
    }
}

/// Accepts a server that one of the bundles accepts. They stay separate, so that all containers share the node's.
#[derive(Debug)]
pub(super) struct AnyBundle(pub Vec<Arc<TrustBundle>>);

impl CertificateCheck for AnyBundle {
    fn check(&self, server: ServerCertificate<'_>) -> Result<ServerCertVerified, rustls::Error> {
        let mut failure = rustls::Error::from(CertificateError::UnknownIssuer);
        for bundle in &self.0 {
            match bundle.check(server) {
                Ok(verified) => return Ok(verified),
                // The bundle that has the issuer reports the actual problem.
                Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// The guest paths in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
struct CaPaths {
    file: Option<PathBuf>,
    directories: Vec<PathBuf>,
}

impl CaPaths {
    fn from_env(env: &[(String, String)]) -> Self {
        let directories = env_var(env, "SSL_CERT_DIR").into_iter().flat_map(|list| list.split(':'));
        Self {
            file: env_var(env, "SSL_CERT_FILE").map(PathBuf::from),
            directories: directories.filter(|path| !path.is_empty()).map(PathBuf::from).collect(),
        }
    }
}

/// Returns the guest paths in which a container with `env` may have CA certificates, except the cluster's CA.
pub(super) fn ca_locations(env: &[(String, String)]) -> Vec<PathBuf> {
    let CaPaths { file, directories } = CaPaths::from_env(env);
    file.into_iter().chain(directories).chain(CA_BUNDLES.into_iter().chain(DIRECTORIES).map(PathBuf::from)).collect()
}

/// Skips duplicates and malformed PEM sections, so that one bad file does not disable the others.
fn parse_bundle(files: &[Vec<u8>]) -> Option<Arc<TrustBundle>> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";

    let mut sections = BTreeSet::<String>::new();
    for file in files {
        let text = String::from_utf8_lossy(file);
        let bodies = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
        sections.extend(bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")));
    }
    sections.retain(|section| CertificateDer::from_pem_slice(section.as_bytes()).is_ok());
    TrustBundle::from_pem(sections.into_iter().collect::<String>()).ok()
}

/// Lists the guest paths that may contain CA certificates, the configured ones first.
fn container_files(filesystem: &Filesystem, paths: &CaPaths) -> Vec<PathBuf> {
    let list = |directory: &Path| list_directory(filesystem, directory).unwrap_or_default();

    let mut files = vec![PathBuf::from(CLUSTER_CA)];
    files.extend(paths.file.clone());
    files.extend(paths.directories.iter().flat_map(|directory| list(directory)));
    files.extend(CA_BUNDLES.map(PathBuf::from));
    files.extend(DIRECTORIES.iter().flat_map(|directory| list(Path::new(directory))));
    files
}

fn list_directory(filesystem: &Filesystem, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let fd = filesystem.open_dir(directory)?;
    let entries = std::fs::read_dir(proc_fd_path(&fd))?.take(FILES_PER_DIRECTORY_MAX);
    entries.map(|entry| Ok(directory.join(entry?.file_name()))).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::{
        filesystem::{FilesystemSpec, Mount},
        supervisor::Unconfined,
    };

    #[test]
    fn files_are_read_again_only_after_a_volume_update() {
        let dir = tempfile::tempdir().expect("create directory");
        let volume = dir.path().join("volume");
        let update = |version: &str| {
            fs::create_dir_all(volume.join(version)).expect("create directory");
            fs::write(volume.join(version).join("ca.crt"), version).expect("write file");
            symlink(version, volume.join("..tmp")).expect("create symlink");
            fs::rename(volume.join("..tmp"), volume.join("..data")).expect("replace symlink");
        };
        update("..1");
        symlink("..data/ca.crt", volume.join("ca.crt")).expect("create symlink");
        let filesystem = Filesystem::new(FilesystemSpec {
            dir: &dir.path().join("container"),
            supervisor: &Unconfined::shared(),
            quota: &disk_quota::NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new()),
            image_files: None,
            durable_root: None,
            read_only_root: false,
            mounts: &[Mount { host: volume.clone(), container: "/cas".to_owned(), read_only: true }],
            devices: &[],
            deferred: &Arc::default(),
            working_dir: "",
            eager: false,
        })
        .expect("a file system");

        let cas = PodCas::from_env(&[("SSL_CERT_FILE".to_owned(), "/cas/ca.crt".to_owned())]);
        let load = || {
            let (hash, _) = cas.load(&filesystem);
            let mut loaded = cas.loaded.lock();
            let loaded = loaded.as_mut().expect("loaded CAs");
            loaded.checked_at -= CHECK_INTERVAL;
            (hash, loaded.read_at)
        };
        let first = load();
        assert_eq!(load(), first);

        update("..2");
        assert_ne!(load().0, first.0);
    }
}
