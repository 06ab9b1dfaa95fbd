//! Reads and validates `CredentialProviderConfig`.

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;

use super::plugin::Plugin;
use crate::{ConfigError, credentials::keyring::is_valid_pattern, parse_duration};

/// The versions of the configuration and of the plugin protocol, which all have the same fields.
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

/// One validated provider.
#[derive(Debug)]
pub struct ProviderConfig {
    pub name: String,
    pub match_images: Vec<String>,
    pub default_cache_duration: Duration,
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
    token_attributes: Option<serde::de::IgnoredAny>,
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
    let failed = |path: &Path, problem: String| ConfigError(format!("failed to load {}: {problem}", path.display()));
    let (mut providers, mut names) = (Vec::new(), HashSet::new());
    for file in files(path).map_err(|error| failed(path, error.to_string()))? {
        let text = fs_utils::text::read(&file).map_err(|error| failed(&file, error.to_string()))?;
        for provider in parse(&text, bin_dir).map_err(|problem| failed(&file, problem))? {
            if !names.insert(provider.name.clone()) {
                return Err(failed(&file, format!("provider {:?} is defined twice", provider.name)));
            }
            providers.push(provider);
        }
    }

    if providers.is_empty() { Err(failed(path, "it defines no provider".to_owned())) } else { Ok(providers) }
}

fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml"));
    files.sort();
    Ok(files)
}

fn parse(text: &str, bin_dir: &Path) -> Result<Vec<ProviderConfig>, String> {
    let config: RawConfig = serde_yaml_ng::from_str(text).map_err(|error| error.to_string())?;
    check_version(&config.api_version, "kubelet.config.k8s.io")?;
    if config.kind != "CredentialProviderConfig" {
        return Err(format!("kind is {:?}, expected CredentialProviderConfig", config.kind));
    }

    let validate = |provider: RawProvider| {
        let name = provider.name.clone();
        provider.validate(bin_dir).map_err(|problem| format!("provider {name:?}: {problem}"))
    };
    config.providers.into_iter().map(validate).collect()
}

fn check_version(api_version: &str, group: &str) -> Result<(), String> {
    match api_version.split_once('/') {
        Some((own, version)) if own == group && VERSIONS.contains(&version) => Ok(()),
        _ => Err(format!("apiVersion is {api_version:?}, expected {group}/v1")),
    }
}

impl RawProvider {
    fn validate(self, bin_dir: &Path) -> Result<ProviderConfig, String> {
        if self.name.contains(['/', ' ']) || ["", ".", ".."].contains(&self.name.as_str()) {
            return Err("name must be a file name without spaces".to_owned());
        }
        check_version(&self.api_version, "credentialprovider.kubelet.k8s.io")?;
        if self.token_attributes.is_some() {
            return Err("tokenAttributes is not supported".to_owned());
        }
        if self.match_images.is_empty() {
            return Err("matchImages is empty".to_owned());
        }
        if let Some(pattern) = self.match_images.iter().find(|pattern| !is_valid_pattern(pattern)) {
            return Err(format!("matchImages has {pattern:?}, expected HOST[:PORT][/PATH]"));
        }
        let default_cache_duration =
            parse_duration(&self.default_cache_duration).map_err(|error| format!("defaultCacheDuration: {error}"))?;

        let path = std::path::absolute(bin_dir.join(&self.name)).map_err(|error| error.to_string())?;
        if !fs::metadata(&path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0) {
            return Err(format!("{} is not an executable file", path.display()));
        }

        let plugin = Plugin {
            path,
            args: self.args.unwrap_or_default(),
            env: self.env.into_iter().flatten().map(|variable| (variable.name, variable.value)).collect(),
            api_version: self.api_version,
        };
        Ok(ProviderConfig { name: self.name, match_images: self.match_images, default_cache_duration, plugin })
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
            ("12h", "12h\n  tokenAttributes: {cacheType: Token}", "tokenAttributes is not supported"),
        ] {
            let error = parse(&CONFIG.replace(from, to), Path::new("/bin")).expect_err(to);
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
