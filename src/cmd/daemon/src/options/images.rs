//! The options of `agent` and `up` that determine where images come from.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use clap::{ArgAction, Args};
use cli_base::{CliError, heading, values};
use component_base::errors::error_chain;
use images::Registries;
use kubelet::CredentialProviders;
use runtime_ipc::RuntimeConfig;
use signature::PublicKeys;

use crate::{DaemonError, agent::NodeConfigError};

const DEFAULT_REGISTRIES_FILE: &str = "/etc/coracle/registries.yaml";

/// Registries, credentials and image archives.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::IMAGES)]
pub struct ImageOptions {
    /// Image registries to access over plain HTTP, as HOST or HOST:PORT
    #[arg(long, env = "CORACLE_INSECURE_REGISTRY", value_name = "REGISTRY", value_delimiter = ',', value_parser = values::registry)]
    pub insecure_registry: Vec<String>,
    /// Additional CA certificate (PEM) to trust for image registries
    #[arg(long, env = "CORACLE_REGISTRY_CA", value_name = "FILE", value_delimiter = ',')]
    pub registry_ca: Vec<PathBuf>,
    /// Mirrors, credentials and TLS settings of registries, in the format of k3s. Defaults to
    /// /etc/coracle/registries.yaml
    #[arg(long, env = "CORACLE_PRIVATE_REGISTRY", value_name = "FILE")]
    pub private_registry: Option<PathBuf>,
    /// Never fall back to a registry for which --private-registry lists mirrors
    #[arg(long, env = "CORACLE_DISABLE_DEFAULT_REGISTRY_ENDPOINT", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL")]
    pub disable_default_registry_endpoint: bool,
    /// Public key (PEM). If any is given, the node runs only images with a cosign signature by one of the keys
    #[arg(
        long,
        env = "CORACLE_IMAGE_SIGNATURE_KEY_FILE",
        value_name = "FILE",
        value_delimiter = ',',
        conflicts_with = "container_runtime_endpoint"
    )]
    pub image_signature_key_file: Vec<PathBuf>,
    /// Directory of image archives to import at start and on change. Defaults to `images` in the agent's data directory
    #[arg(long, env = "CORACLE_IMAGE_ARCHIVE_DIR", value_name = "DIR")]
    pub image_archive_dir: Option<PathBuf>,
    /// Download the machine code of large Wasm binaries from the servers, instead of compiling it on this node. Defaults to
    /// true, unless --metered is set
    #[arg(long, env = "CORACLE_REMOTE_COMPILATION", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub remote_compilation: Option<bool>,
    /// CredentialProviderConfig file, or a directory of them
    #[arg(long, env = "CORACLE_IMAGE_CREDENTIAL_PROVIDER_CONFIG", value_name = "PATH")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider binaries
    #[arg(long, env = "CORACLE_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR", value_name = "DIR")]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
}

impl ImageOptions {
    /// Returns the runtime's registry settings, after checking the files that it reads only when it pulls.
    pub fn runtime_config(&self) -> Result<RuntimeConfig, CliError> {
        let registry_ca_files = self.registry_ca.iter().map(|file| readable("--registry-ca", file));
        let registry_ca_files = registry_ca_files.collect::<Result<_, _>>()?;

        let private_registry_file = self.registries_file()?;
        if private_registry_file.is_some() {
            let registries = Registries { file: private_registry_file.clone(), ..Registries::default() };
            registries.validate().map_err(|error| CliError::HostConfig(error.into()))?;
        }

        let key_files = self.image_signature_key_file.iter().map(|file| readable("--image-signature-key-file", file));
        let image_signature_key_files = key_files.collect::<Result<Vec<_>, _>>()?;
        signature_keys(&image_signature_key_files)?;

        Ok(RuntimeConfig {
            image_signature_key_files,
            insecure_registries: self.insecure_registry.clone(),
            registry_ca_files,
            private_registry_file,
            disable_default_registry_endpoint: self.disable_default_registry_endpoint,
            ..RuntimeConfig::default()
        })
    }

    /// The default file need not exist yet. It is skipped if it belongs to another user's node.
    fn registries_file(&self) -> Result<Option<PathBuf>, CliError> {
        if let Some(file) = &self.private_registry {
            return readable("--private-registry", file).map(Some);
        }
        match File::open(DEFAULT_REGISTRIES_FILE) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::warn!(%error, "ignoring {DEFAULT_REGISTRIES_FILE}");
                Ok(None)
            }
            _ => Ok(Some(DEFAULT_REGISTRIES_FILE.into())),
        }
    }

    /// Returns the absolute path of `--image-archive-dir`.
    pub fn archive_dir(&self) -> Result<Option<PathBuf>, CliError> {
        let dir = self.image_archive_dir.as_ref().map(std::path::absolute).transpose();
        dir.map_err(|source| CliError::OptionPath { flag: "--image-archive-dir", source })
    }

    /// Reads and validates the configuration of the credential providers.
    pub fn credential_providers(&self) -> Result<CredentialProviders, DaemonError> {
        match (&self.image_credential_provider_config, &self.image_credential_provider_bin_dir) {
            (None, None) => Ok(CredentialProviders::default()),
            (Some(config), Some(bin_dir)) => {
                Ok(CredentialProviders::load(config, bin_dir).map_err(NodeConfigError::CredentialProviders)?)
            }
            _ => Err(CliError::Usage(
                "--image-credential-provider-config and --image-credential-provider-bin-dir must be set together"
                    .to_owned(),
            )
            .into()),
        }
    }
}

/// Reads the files of `--image-signature-key-file`. Returns `None` if there are none.
pub fn signature_keys(files: &[PathBuf]) -> Result<Option<PublicKeys>, CliError> {
    let keys = (!files.is_empty()).then(|| PublicKeys::read(files)).transpose();
    keys.map_err(|error| CliError::Usage(format!("invalid --image-signature-key-file: {}", error_chain(&error))))
}

/// Returns the absolute path of a file that can be opened.
fn readable(flag: &'static str, file: &Path) -> Result<PathBuf, CliError> {
    let path = File::open(file).and_then(|_| std::path::absolute(file));
    path.map_err(|source| CliError::OptionFile { flag, path: file.to_owned(), source })
}
