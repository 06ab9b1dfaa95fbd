//! A client certificate and CAs, and the connections that use them. The files are read for each new connection, so a
//! renewal needs no restart.

use std::{
    fmt::Display,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use net_utils::tls::{TrustBundle, client_config, server_verifier};
use parking_lot::Mutex;
use rustls::{
    ClientConfig,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use spin_app::ClientTls;

use super::{
    ClientCertificate,
    trust::{AnyBundle, PodCas},
};
use crate::filesystem::Filesystem;

/// The size limit of a Secret.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Profile {
    /// An empty list of components or hosts matches all.
    settings: ClientTls,
    is_ca_optional: bool,
    /// The configuration, which holds the resumable sessions, and the hash of its inputs.
    cached: Mutex<Option<(u64, Box<ClientConfig>)>>,
}

#[derive(Hash)]
struct PemFile {
    path: PathBuf,
    content: Vec<u8>,
}

impl Profile {
    pub fn from_table(settings: ClientTls) -> Self {
        Self { settings, ..Self::default() }
    }

    pub fn from_secret(ClientCertificate { host, directory }: ClientCertificate) -> Self {
        let settings = ClientTls {
            hosts: host.into_iter().collect(),
            ca_use_platform_roots: Some(true),
            ca_roots_file: Some(directory.join("ca.crt")),
            client_cert_file: Some(directory.join("tls.crt")),
            client_private_key_file: Some(directory.join("tls.key")),
            ..ClientTls::default()
        };
        Self { settings, is_ca_optional: true, ..Self::default() }
    }

    pub fn matches(&self, component: Option<&str>, host: &str) -> bool {
        let ClientTls { component_ids, hosts, .. } = &self.settings;
        (component_ids.is_empty() || component_ids.iter().any(|id| Some(id.as_str()) == component))
            && (hosts.is_empty() || hosts.iter().any(|pattern| matches_host(pattern, host)))
    }

    pub fn config(&self, filesystem: &Filesystem, pod_cas: &PodCas) -> io::Result<ClientConfig> {
        // The kubelet may have replaced the Secret between the reads of the certificate and the key.
        let config = self.load(filesystem, pod_cas).or_else(|_| self.load(filesystem, pod_cas));
        // The kind distinguishes a fault of the settings from an outage of the server.
        config.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    pub fn verifier(&self, filesystem: &Filesystem, pod_cas: &PodCas) -> io::Result<AnyBundle> {
        let mut bundles = if self.settings.uses_default_roots() { pod_cas.load(filesystem).1 } else { Vec::new() };
        if let Some(ca) = self.read_ca(filesystem)? {
            bundles.insert(0, TrustBundle::from_pem(&ca.content).map_err(|error| ca.invalid(error))?);
        }
        Ok(AnyBundle(bundles))
    }

    fn read_ca(&self, filesystem: &Filesystem) -> io::Result<Option<PemFile>> {
        match self.settings.ca_roots_file.as_deref().map(|path| PemFile::read(filesystem, path)).transpose() {
            Err(error) if self.is_ca_optional && error.kind() == io::ErrorKind::NotFound => Ok(None),
            Ok(Some(file)) if self.is_ca_optional && file.content.is_empty() => Ok(None),
            result => result,
        }
    }

    fn load(&self, filesystem: &Filesystem, pod_cas: &PodCas) -> io::Result<ClientConfig> {
        let read = |path: &Option<PathBuf>| path.as_deref().map(|path| PemFile::read(filesystem, path)).transpose();
        let certificate = read(&self.settings.client_cert_file)?;
        let key = read(&self.settings.client_private_key_file)?;
        let ca = self.read_ca(filesystem)?;
        let (pod_hash, mut bundles) =
            if self.settings.uses_default_roots() { pod_cas.load(filesystem) } else { Default::default() };

        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&certificate, &key, &ca, pod_hash));
        let mut cached = self.cached.lock();
        if let Some((_, config)) = cached.as_ref().filter(|(cached_hash, _)| *cached_hash == hash) {
            return Ok(ClientConfig::clone(config));
        }

        if let Some(ca) = ca {
            bundles.insert(0, TrustBundle::from_pem(&ca.content).map_err(|error| ca.invalid(error))?);
        }
        let builder = client_config(server_verifier(Arc::new(AnyBundle(bundles))));
        let config = match certificate.zip(key) {
            Some((certificate, key)) => builder.with_client_cert_resolver(Arc::new(key_pair(&certificate, &key)?)),
            None => builder.with_no_client_auth(),
        };
        *cached = Some((hash, Box::new(config.clone())));
        Ok(config)
    }
}

impl PemFile {
    /// A relative path starts at the directory of the runtime configuration.
    fn read(filesystem: &Filesystem, path: &Path) -> io::Result<Self> {
        let path = Path::new("/").join(path);
        match filesystem.read(&path, FILE_BYTES_MAX) {
            Ok(content) => Ok(Self { path, content }),
            Err(error) => Err(io::Error::new(error.kind(), format!("failed to read {}: {error}", path.display()))),
        }
    }

    fn invalid(&self, cause: impl Display) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("failed to load {}: {cause}", self.path.display()))
    }
}

fn key_pair(certificate: &PemFile, key: &PemFile) -> io::Result<SingleCertAndKey> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&certificate.content).collect();
    let chain = chain.map_err(|error| certificate.invalid(error))?;
    let leaf = chain.first().ok_or_else(|| certificate.invalid("expected a certificate in PEM format"))?;
    let der = PrivateKeyDer::from_pem_slice(&key.content)
        .map_err(|_| key.invalid("expected an unencrypted private key in PEM format"))?;
    let signer = any_supported_type(&der)
        .map_err(|_| key.invalid("expected an RSA key of 2048 to 4096 bits, or a P-256, P-384 or Ed25519 key"))?;

    // rustls's own check rejects X.509 version 1, which OpenSSL 3.0 issues by default and brokers accept.
    if signer.public_key().is_some_and(|public| !leaf.windows(public.len()).any(|bytes| *bytes == *public)) {
        let cause = format!("it does not match the key {}; replace both files together", key.path.display());
        return Err(certificate.invalid(cause));
    }
    Ok(CertifiedKey::new(chain, signer).into())
}

/// `*.DOMAIN` matches all subdomains.
fn matches_host(pattern: &str, host: &str) -> bool {
    let normalize = |name: &str| name.trim_matches(['[', ']']).to_ascii_lowercase();
    match pattern.strip_prefix('*') {
        Some(suffix) if suffix.is_empty() || suffix.starts_with('.') => normalize(host).ends_with(&normalize(suffix)),
        _ => normalize(host) == normalize(pattern),
    }
}
