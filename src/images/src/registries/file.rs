//! `registries.yaml`, in the format of k3s.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use image_reference::DOCKER_HUB;
use regex::Regex;
use serde::Deserialize;
use serde_yaml_ng::Mapping;
use url::Url;

use super::{Credentials, Tls};
use crate::ImageError;

/// The key of the entry for all hosts that have none.
const WILDCARD: &str = "*";

/// A validated `registries.yaml`. The keys are [canonical hosts](canonical_host).
#[derive(Debug, Default)]
pub struct RegistriesFile {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, HostConfig>,
}

/// The mirrors of one registry.
#[derive(Debug, Default)]
pub struct Mirror {
    pub endpoints: Vec<MirrorUrl>,
    rewrites: Vec<(Regex, String)>,
}

/// The location of a registry's API.
#[derive(Debug, PartialEq, Eq)]
pub struct MirrorUrl {
    /// `None` selects the host's default.
    pub plain_http: Option<bool>,
    pub host: String,
    /// The path under which the repositories are, without a trailing slash.
    pub path: String,
}

/// The credentials and TLS settings of one host.
#[derive(Debug, Default)]
pub struct HostConfig {
    pub credentials: Option<Credentials>,
    pub tls: Tls,
}

// A key without a value is null in YAML, so every field is optional.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    mirrors: Option<BTreeMap<String, Option<RawMirror>>>,
    configs: Option<BTreeMap<String, Option<RawConfig>>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawMirror {
    endpoint: Option<Vec<String>>,
    /// A `Mapping` keeps the order of the file.
    rewrite: Option<Mapping>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
    auth: Option<RawAuth>,
    tls: Option<RawTls>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAuth {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
    identity_token: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: Option<bool>,
}

impl RegistriesFile {
    /// Reads the file at `path`. A missing file has no entries.
    pub fn read(path: &Path) -> Result<Self, ImageError> {
        let text = match fs_utils::text::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            text => text.map_err(ImageError::io("read", path))?,
        };
        Self::parse(&text, path.parent().unwrap_or(path))
            .map_err(|problem| ImageError::io("load", path)(io::Error::new(io::ErrorKind::InvalidData, problem)))
    }

    /// `dir` is the base of relative paths.
    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        let raw: Option<RawFile> = serde_yaml_ng::from_str(text).map_err(|error| without_value(&error))?;
        let RawFile { mirrors, configs } = raw.unwrap_or_default();
        Ok(Self {
            mirrors: by_host("mirrors", mirrors, |_, mirror| Mirror::new(mirror))?,
            configs: by_host("configs", configs, |host, config| HostConfig::new(host, config, dir))?,
        })
    }

    pub fn mirror(&self, registry: &str) -> Option<&Mirror> {
        self.mirrors.get(&canonical_host(registry)).or_else(|| self.mirrors.get(WILDCARD))
    }

    pub fn config(&self, host: &str) -> Option<&HostConfig> {
        self.configs.get(&canonical_host(host)).or_else(|| self.configs.get(WILDCARD))
    }

    pub fn configs(&self) -> impl Iterator<Item = &HostConfig> {
        self.configs.values()
    }
}

impl Mirror {
    fn new(raw: RawMirror) -> Result<Self, String> {
        let endpoints = raw.endpoint.iter().flatten().map(|endpoint| MirrorUrl::parse(endpoint));
        let endpoints: Vec<MirrorUrl> = endpoints.collect::<Result<_, _>>()?;

        let mut rewrites = Vec::new();
        for (pattern, replacement) in raw.rewrite.iter().flatten() {
            let (pattern, replacement) =
                pattern.as_str().zip(replacement.as_str()).ok_or("rewrite must map strings to strings")?;
            let pattern = Regex::new(pattern).map_err(|error| format!("invalid rewrite: {error}"))?;
            rewrites.push((pattern, replacement.to_owned()));
        }

        if endpoints.is_empty() && !rewrites.is_empty() {
            return Err("rewrite applies only to endpoints, and there are none".to_owned());
        }
        Ok(Self { endpoints, rewrites })
    }

    /// Applies the first rewrite that matches.
    pub fn rewrite(&self, repository: &str) -> String {
        match self.rewrites.iter().find(|(pattern, _)| pattern.is_match(repository)) {
            Some((pattern, replacement)) => pattern.replace_all(repository, replacement.as_str()).into_owned(),
            None => repository.to_owned(),
        }
    }
}

impl MirrorUrl {
    fn parse(text: &str) -> Result<Self, String> {
        if text.contains('@') {
            return Err("a URL must not contain credentials; put them under configs".to_owned());
        }
        let invalid = || format!("{text:?} is not [http[s]://]HOST[:PORT][/PATH]");
        let (plain_http, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Some(true), rest),
            Some(("https", rest)) => (Some(false), rest),
            Some(_) => return Err(invalid()),
            None => (None, text),
        };

        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if host.is_empty() || rest.contains(['?', '#', '*']) || Url::parse(&format!("https://{rest}")).is_err() {
            return Err(invalid());
        }
        let path = Some(path.trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/v2");
        Ok(Self { plain_http, host: host.to_owned(), path: path.to_owned() })
    }
}

impl HostConfig {
    fn new(host: &str, raw: RawConfig, dir: &Path) -> Result<Self, String> {
        let RawAuth { username, password, auth, identity_token } = raw.auth.unwrap_or_default();
        let [username, password, auth, identity_token] =
            [username, password, auth, identity_token].map(Option::unwrap_or_default);
        if username.is_empty() && !password.is_empty() {
            return Err("password needs a username".to_owned());
        }
        let credentials = Credentials::from_docker(username, password, &auth, identity_token)?;
        if credentials.is_some() && host == WILDCARD {
            return Err("auth needs a host, because any Pod could otherwise send it to its own registry".to_owned());
        }

        let RawTls { ca_file, cert_file, key_file, insecure_skip_verify } = raw.tls.unwrap_or_default();
        let [ca_file, cert_file, key_file] = [ca_file, cert_file, key_file]
            .map(|path| path.filter(|path| !path.as_os_str().is_empty()).map(|path| dir.join(path)));
        if cert_file.is_some() != key_file.is_some() {
            return Err("cert_file and key_file must be set together".to_owned());
        }

        let tls = Tls {
            ca_files: ca_file.into_iter().collect(),
            client_certificate: cert_file.zip(key_file),
            skip_verify: insecure_skip_verify.unwrap_or_default(),
        };
        Ok(Self { credentials, tls })
    }
}

/// Validates the entries of a section and keys them by canonical host.
fn by_host<Raw: Default, T>(
    section: &str,
    entries: Option<BTreeMap<String, Option<Raw>>>,
    validate: impl Fn(&str, Raw) -> Result<T, String>,
) -> Result<BTreeMap<String, T>, String> {
    let mut validated = BTreeMap::new();
    for (key, raw) in entries.into_iter().flatten() {
        let host = if key == WILDCARD {
            key
        } else {
            let url = MirrorUrl::parse(&key).map_err(|problem| format!("{section}: {problem}"))?;
            if !["/v1", "/v2"].contains(&url.path.as_str()) {
                return Err(format!("{section}.{key}: the key must be a host, without a repository"));
            }
            canonical_host(&url.host)
        };

        let entry =
            validate(&host, raw.unwrap_or_default()).map_err(|problem| format!("{section}.{host}: {problem}"))?;
        if validated.insert(host.clone(), entry).is_some() {
            return Err(format!("{section}: {host} has more than one entry"));
        }
    }
    Ok(validated)
}

/// Returns one spelling for all of a host's: lower case, without port 443, and `docker.io` for Docker Hub.
pub fn canonical_host(host: &str) -> String {
    match host.strip_suffix(":443").unwrap_or(host).to_ascii_lowercase() {
        host if host == "index.docker.io" || host == "registry-1.docker.io" => DOCKER_HUB.to_owned(),
        host => host,
    }
}

/// Formats an error without the offending value, which may be a password. The message ends up in Pod events.
fn without_value(error: &serde_yaml_ng::Error) -> String {
    let message = error.to_string();
    let Some((path, rest)) = message.split_once("invalid type: ") else { return message };

    let expected = rest.rsplit_once(", expected ").map_or("another type", |(_, expected)| expected);
    match expected.strip_prefix("struct ").and_then(|rest| rest.split_once(' ')) {
        Some((_, position)) => format!("{path}expected a mapping {position}"),
        None => format!("{path}expected {expected}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RegistriesFile, String> {
        RegistriesFile::parse(text, Path::new("/etc/coracle"))
    }

    #[test]
    fn empty_files_and_keys_without_values_are_valid() {
        for text in ["", "# nothing\n", "mirrors:\nconfigs:\n", "mirrors:\n  '*':\nconfigs:\n  a.test:\n    tls:\n"] {
            parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        }
    }

    #[test]
    fn config_is_found_by_any_spelling_of_its_host_or_else_the_wildcard() {
        let file = parse(
            "configs:
              https://index.docker.io/v2: {auth: {username: hub, password: 0123}}
              A.test: {auth: {auth: dTpw}, tls: {ca_file: ca.pem}}
              b.test:5000:
              '*': {tls: {insecure_skip_verify: true}}",
        )
        .unwrap();
        let config = |host| file.config(host).unwrap();
        let basic = |username: &str, password: &str| {
            Some(Credentials::Basic { username: username.to_owned(), password: password.to_owned() })
        };

        assert_eq!(config("docker.io").credentials, basic("hub", "0123"));
        assert_eq!(config("a.test:443").credentials, basic("u", "p"));
        assert_eq!(config("a.test").tls.ca_files, [Path::new("/etc/coracle/ca.pem")]);
        assert_eq!(["b.test:5000", "b.test"].map(|host| config(host).tls.skip_verify), [false, true]);
    }

    #[test]
    fn first_matching_rewrite_applies() {
        let text = "mirrors: {a.test: {endpoint: [m.test], rewrite: {'^team/(.*)': 'x/$1', '^(t.*)': 'y/${1}'}}}";
        let file = parse(text).unwrap();
        let rewritten = ["team/app", "tool", "app"].map(|name| file.mirror("a.test").unwrap().rewrite(name));
        assert_eq!(rewritten, ["x/app", "y/tool", "app"]);
    }

    #[test]
    fn invalid_files_are_rejected_without_revealing_credentials() {
        for (text, expected) in [
            ("mirror: {}", "unknown field `mirror`"),
            ("mirrors: {a.test: {endpoints: [b.test]}}", "unknown field `endpoints`"),
            ("mirrors: {a.test: {endpoint: ['ftp://b.test']}}", "mirrors.a.test: \"ftp://b.test\" is not"),
            ("mirrors: {a.test: {endpoint: ['b.test:port']}}", "is not [http[s]://]HOST"),
            ("mirrors: {a.test: {endpoint: ['https://u:secret@b.test']}}", "must not contain credentials"),
            ("mirrors: {a.test: {endpoint: [b.test], rewrite: {'(': x}}}", "invalid rewrite"),
            ("mirrors: {a.test: {rewrite: {a: b}}}", "there are none"),
            ("mirrors: {'*.test': {}}", "is not [http[s]://]HOST"),
            ("configs: {a.test/team: {}}", "must be a host"),
            ("configs: {docker.io: {}, index.docker.io: {}}", "more than one entry"),
            ("configs: {a.test: {auth: 'u:secret'}}", "configs.a.test.auth: expected a mapping at line 1"),
            ("configs: {a.test: {auth: {auth: 'u:secret'}}}", "base64"),
            ("configs: {a.test: {auth: {password: secret}}}", "needs a username"),
            ("configs: {'*': {auth: {username: u, password: secret}}}", "needs a host"),
            ("configs: {a.test: {tls: {cert_file: a}}}", "must be set together"),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.contains(expected) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
