//! The TLS client of one container.
//!
//! A connection uses the first [`Profile`] that matches its Spin component and its host: a `[[client_tls]]` table, an
//! entry of [`CLIENT_CERTIFICATES`], or the default, which has no client certificate.

mod failure_log;
mod profile;
mod trust;

use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use cri::log::CriLog;
use pod_annotations::CLIENT_CERTIFICATES;
use rustls::{ClientConfig, client::danger::ServerCertVerifier, pki_types::ServerName};
use spin_app::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use wasm_capabilities::ExplainedStream;

pub use self::trust::CA_BUNDLES;
use self::{failure_log::FailureLog, profile::Profile, trust::PodCas};
use crate::{container::spec::ContainerSpec, error::RuntimeError, filesystem::Filesystem};

/// An entry of [`CLIENT_CERTIFICATES`].
pub(crate) struct ClientCertificate {
    /// `None` matches every host.
    host: Option<String>,
    /// The mount path of a `kubernetes.io/tls` Secret.
    pub directory: PathBuf,
}

impl ClientCertificate {
    /// Parses the Pod's list of `[HOST=]DIRECTORY`.
    pub fn parse_list(annotations: &HashMap<String, String>) -> Result<Vec<Self>, RuntimeError> {
        let Some(list) = annotations.get(CLIENT_CERTIFICATES.key) else { return Ok(Vec::new()) };
        let parse = |entry: &str| {
            let (host, directory) = match entry.split_once('=') {
                Some((host, directory)) => (Some(url::Host::parse(host.trim()).ok()?.to_string()), directory.trim()),
                None => (None, entry),
            };
            directory.starts_with('/').then(|| Self { host, directory: directory.into() })
        };

        let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        entries.map(parse).collect::<Option<_>>().ok_or_else(|| RuntimeError::Setting {
            name: CLIENT_CERTIFICATES.key,
            value: list.clone(),
            expected: "a comma-separated list of /DIRECTORY or HOST=/DIRECTORY, without ports",
        })
    }

    /// Returns whether the container mounts the directory or files in it. The annotation may be meant for another one.
    pub fn is_mounted(&self, spec: &ContainerSpec) -> bool {
        let mut mounts = spec.mounts.iter().map(|mount| PathBuf::from(&mount.container));
        mounts.any(|mount| self.directory.starts_with(&mount) || mount.starts_with(&self.directory))
    }
}

/// Returns the guest paths from which a container's TLS client may read, except the cluster's CA and `[[client_tls]]`.
pub(crate) fn tls_locations(spec: &ContainerSpec) -> Vec<PathBuf> {
    let certificates = ClientCertificate::parse_list(&spec.pod.annotations).unwrap_or_default();
    let mut locations = trust::ca_locations(&spec.env);
    locations.extend(certificates.into_iter().map(|certificate| certificate.directory));
    locations
}

/// Identifies a profile of a [`TlsClient`]. Only connections with the same profile are interchangeable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ProfileId(Option<usize>);

pub(crate) struct TlsClient {
    filesystem: Arc<Filesystem>,
    failures: Arc<FailureLog>,
    pod_cas: PodCas,
    /// Set before any component runs.
    spin: OnceLock<Vec<Profile>>,
    annotated: Vec<Profile>,
    default: Profile,
}

impl TlsClient {
    pub fn new(
        env: &[(String, String)],
        certificates: Vec<ClientCertificate>,
        filesystem: Arc<Filesystem>,
        log: Arc<CriLog>,
    ) -> Self {
        Self {
            filesystem,
            failures: FailureLog::new(log),
            pod_cas: PodCas::from_env(env),
            spin: OnceLock::new(),
            annotated: certificates.into_iter().map(Profile::from_secret).collect(),
            default: Profile::default(),
        }
    }

    /// Applies a Spin application's tables. As in Spin, their files must be valid from the start.
    pub fn set_spin_tables(&self, tables: &[ClientTls]) -> io::Result<()> {
        for profile in self.spin.get_or_init(|| tables.iter().cloned().map(Profile::from_table).collect()) {
            profile.config(&self.filesystem, &self.pod_cas)?;
        }
        Ok(())
    }

    /// Returns the configuration for a new connection of a Spin `component` to `host`. It has no ALPN.
    pub fn config(&self, component: Option<&str>, host: &str) -> io::Result<ClientConfig> {
        self.config_of(self.select(component, host))
    }

    /// Returns a verifier with the CAs of [`Self::config`].
    pub fn verifier(&self, component: Option<&str>, host: &str) -> io::Result<Arc<dyn ServerCertVerifier>> {
        let profile = self.profiles().find(|profile| profile.matches(component, host)).unwrap_or(&self.default);
        Ok(net_utils::tls::server_verifier(Arc::new(profile.verifier(&self.filesystem, &self.pod_cas)?)))
    }

    pub(super) fn select(&self, component: Option<&str>, host: &str) -> ProfileId {
        ProfileId(self.profiles().position(|profile| profile.matches(component, host)))
    }

    /// Performs a handshake. A failure is explained in the container's log.
    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        profile: ProfileId,
        name: ServerName<'static>,
        alpn: &[&str],
        stream: S,
    ) -> io::Result<ExplainedStream<S>> {
        let mut config = match self.config_of(profile) {
            Ok(config) => config,
            Err(error) => {
                self.failures.report(error.to_string());
                return Err(error);
            }
        };
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();

        let host = name.to_str().into_owned();
        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(stream) => {
                let failures = self.failures.clone();
                Ok(ExplainedStream::with_log(stream, move |error| failures.explain(&host, error)))
            }
            Err(error) => {
                self.failures.explain(&host, &error);
                Err(error)
            }
        }
    }

    fn profiles(&self) -> impl Iterator<Item = &Profile> {
        self.spin.get().into_iter().flatten().chain(&self.annotated)
    }

    fn config_of(&self, id: ProfileId) -> io::Result<ClientConfig> {
        let profile = id.0.and_then(|index| self.profiles().nth(index)).unwrap_or(&self.default);
        profile.config(&self.filesystem, &self.pod_cas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<Vec<ClientCertificate>, RuntimeError> {
        ClientCertificate::parse_list(&HashMap::from([(CLIENT_CERTIFICATES.key.to_owned(), list.to_owned())]))
    }

    #[test]
    fn certificate_applies_only_to_its_host() {
        let certificates = parse("Broker.test=/a, *.iot.test = /b, [::1]=/c, /d").expect("a valid list");
        let profiles: Vec<_> = certificates.into_iter().map(Profile::from_secret).collect();

        for (host, expected) in [
            ("broker.TEST", 0),
            ("eu.iot.test", 1),
            ("::1", 2),
            ("[::1]", 2),
            ("iot.test", 3),
            ("riot.test", 3),
            ("my.broker.test", 3),
        ] {
            assert_eq!(profiles.iter().position(|profile| profile.matches(None, host)), Some(expected), "{host}");
        }
    }

    #[test]
    fn ports_and_relative_directories_are_rejected() {
        for list in ["broker:8883=/a", "mqtts://broker=/a", "=/a", "broker", "/a,broker=b"] {
            assert!(parse(list).is_err(), "{list}");
        }
    }
}
