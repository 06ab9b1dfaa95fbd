//! Reads and validates `CredentialProviderConfig`.

use std::{
    collections::HashSet,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;

use super::{
    plugin::Plugin,
    service_account::{AttributesError, TokenAttributes},
};
use crate::{ConfigError, credentials::keyring::is_valid_pattern};

/// The versions of the configuration and of the plugin protocol, which all have the same fields.
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

/// An unreadable or invalid configuration file.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Syntax(#[from] yaml::Error),
    #[error("apiVersion is {found:?}, expected {group}/v1")]
    ApiVersion { found: String, group: &'static str },
    #[error("kind is {0:?}, expected CredentialProviderConfig")]
    Kind(String),
    #[error("it defines no provider")]
    NoProvider,
    #[error("provider {0:?} is defined twice")]
    Duplicate(String),
    #[error("provider {name:?}: {source}")]
    Provider { name: String, source: Box<LoadError> },
    #[error("name must be a file name without spaces")]
    Name,
    #[error("tokenAttributes is only supported for credentialprovider.kubelet.k8s.io/v1 API version")]
    TokenAttributesVersion,
    #[error("tokenAttributes: {0}")]
    TokenAttributes(#[from] AttributesError),
    #[error("matchImages is empty")]
    NoPattern,
    #[error("matchImages has {0:?}, expected HOST[:PORT][/PATH]")]
    Pattern(String),
    #[error("defaultCacheDuration: {0}")]
    CacheDuration(#[source] apimachinery::duration::InvalidDuration),
    #[error("{} is not an executable file", .0.display())]
    NotExecutable(PathBuf),
}

/// One validated provider.
#[derive(Debug)]
pub struct ProviderConfig {
    pub name: String,
    pub match_images: Vec<String>,
    pub default_cache_duration: Duration,
    pub token_attributes: Option<TokenAttributes>,
    pub plugin: Plugin,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawConfig {
    api_version: String,
    kind: String,
    providers: Vec<RawProvider>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawProvider {
    name: String,
    api_version: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    args: Option<Vec<String>>,
    env: Option<Vec<EnvVar>>,
    token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EnvVar {
    name: String,
    #[serde(default)]
    value: String,
}

/// Reads the file at `path`, or the JSON and YAML files of that directory in name order.
pub fn load(path: &Path, bin_dir: &Path) -> Result<Vec<ProviderConfig>, ConfigError> {
    let failed = |path: &Path, error: LoadError| ConfigError(format!("failed to load {}: {error}", path.display()));
    let mut providers = Vec::new();
    let mut names = HashSet::new();
    for file in files(path).map_err(|error| failed(path, error.into()))? {
        let text = fs_utils::text::read(&file).map_err(|error| failed(&file, error.into()))?;
        for provider in parse(&text, bin_dir).map_err(|error| failed(&file, error))? {
            if !names.insert(provider.name.clone()) {
                return Err(failed(&file, LoadError::Duplicate(provider.name)));
            }
            providers.push(provider);
        }
    }

    if providers.is_empty() { Err(failed(path, LoadError::NoProvider)) } else { Ok(providers) }
}

fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml"));
    files.sort();
    Ok(files)
}

fn parse(text: &str, bin_dir: &Path) -> Result<Vec<ProviderConfig>, LoadError> {
    let config: RawConfig = yaml::from_str(text)?;
    check_version(&config.api_version, "kubelet.config.k8s.io")?;
    if config.kind != "CredentialProviderConfig" {
        return Err(LoadError::Kind(config.kind));
    }

    let validate = |provider: RawProvider| {
        let name = provider.name.clone();
        provider.validate(bin_dir).map_err(|error| LoadError::Provider { name, source: Box::new(error) })
    };
    config.providers.into_iter().map(validate).collect()
}

fn check_version(api_version: &str, group: &'static str) -> Result<(), LoadError> {
    match api_version.split_once('/') {
        Some((own, version)) if own == group && VERSIONS.contains(&version) => Ok(()),
        _ => Err(LoadError::ApiVersion { found: api_version.to_owned(), group }),
    }
}

impl RawProvider {
    fn validate(self, bin_dir: &Path) -> Result<ProviderConfig, LoadError> {
        if self.name.contains(['/', ' ']) || ["", ".", ".."].contains(&self.name.as_str()) {
            return Err(LoadError::Name);
        }
        check_version(&self.api_version, "credentialprovider.kubelet.k8s.io")?;
        if let Some(attributes) = &self.token_attributes {
            if !self.api_version.ends_with("/v1") {
                return Err(LoadError::TokenAttributesVersion);
            }
            attributes.validate()?;
        }
        if self.match_images.is_empty() {
            return Err(LoadError::NoPattern);
        }
        if let Some(pattern) = self.match_images.iter().find(|pattern| !is_valid_pattern(pattern)) {
            return Err(LoadError::Pattern(pattern.clone()));
        }
        let default_cache_duration =
            apimachinery::duration::parse(&self.default_cache_duration).map_err(LoadError::CacheDuration)?;

        let path = std::path::absolute(bin_dir.join(&self.name))?;
        if !fs::metadata(&path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0) {
            return Err(LoadError::NotExecutable(path));
        }

        let plugin = Plugin {
            path,
            args: self.args.unwrap_or_default(),
            env: self.env.into_iter().flatten().map(|variable| (variable.name, variable.value)).collect(),
            api_version: self.api_version,
        };
        Ok(ProviderConfig {
            name: self.name,
            match_images: self.match_images,
            default_cache_duration,
            token_attributes: self.token_attributes,
            plugin,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: sh
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['*.test:5000/team']
  defaultCacheDuration: 12h
  tokenAttributes:
    serviceAccountTokenAudience: registry
    cacheType: Token
    requireServiceAccount: true
    requiredServiceAccountAnnotationKeys: [example.test/role]
    optionalServiceAccountAnnotationKeys: [example.test/region]
";

    #[test]
    fn invalid_config_is_rejected() {
        assert_eq!(parse(CONFIG, Path::new("/bin")).unwrap()[0].default_cache_duration.as_secs(), 12 * 3600);
        for (from, to, expected) in [
            ("config.k8s.io/v1", "config.k8s.io/v2", "expected kubelet.config.k8s.io/v1"),
            ("kind: Cred", "kind: X", "expected CredentialProviderConfig"),
            ("name: sh", "name: ../bin/sh", "must be a file name"),
            ("name: sh", "name: no-such-plugin", "/bin/no-such-plugin is not an executable file"),
            ("credentialprovider.", "", "expected credentialprovider.kubelet.k8s.io/v1"),
            ("'*.test:5000/team'", "", "matchImages is empty"),
            ("*.test:5000", "https://a.test", "expected HOST[:PORT][/PATH]"),
            ("12h", "-1h", "defaultCacheDuration"),
            ("12h", "12h\n  arg: []", "unknown field `arg`"),
            ("provider.kubelet.k8s.io/v1", "provider.kubelet.k8s.io/v1beta1", "tokenAttributes is only supported"),
            ("Audience: registry", "Audience: ''", "serviceAccountTokenAudience is empty"),
            ("cacheType: Token", "cacheType: Pod", "unknown variant `Pod`"),
            ("Account: true", "Account: false", "requireServiceAccount cannot be false"),
            ("/region", "/role", "listed twice"),
            ("/region", "/a/b", "not a valid annotation key"),
        ] {
            let error = parse(&CONFIG.replace(from, to), Path::new("/bin")).expect_err(to).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn directory_is_merged_and_names_are_unique() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("b.yaml", CONFIG);
        write("a.yml", &CONFIG.replace("name: sh", "name: cat"));
        write("README", "ignored");

        let providers = load(dir.path(), Path::new("/bin")).unwrap();
        assert_eq!(providers.iter().map(|provider| provider.name.as_str()).collect::<Vec<_>>(), ["cat", "sh"]);
        write("c.yaml", CONFIG);
        assert!(load(dir.path(), Path::new("/bin")).unwrap_err().to_string().contains("defined twice"));
    }
}
