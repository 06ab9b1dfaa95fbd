//! `registries.yaml`, in the format of k3s.
//!
//! As in k3s, only invalid YAML and values of the wrong type are errors. Any other unusable setting is skipped with a
//! warning.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io,
    path::Path,
};

use image_reference::DOCKER_HUB;
use regex::Regex;
use url::Url;

use super::{
    Credentials, Tls,
    schema::{self, Node, Schema},
};
use crate::ImageError;

/// The host that serves Docker Hub's API.
pub const DOCKER_HUB_API: &str = "registry-1.docker.io";
/// The key of the entry for all hosts that have none.
const WILDCARD: &str = "*";

const MIRROR: Schema = Schema::Struct(&[("endpoint", Schema::Strings), ("rewrite", Schema::Map(&Schema::String))]);
const AUTH: Schema = Schema::Struct(&[
    ("username", Schema::String),
    ("password", Schema::String),
    ("auth", Schema::String),
    ("identity_token", Schema::String),
]);
const TLS: Schema = Schema::Struct(&[
    ("ca_file", Schema::String),
    ("cert_file", Schema::String),
    ("key_file", Schema::String),
    ("insecure_skip_verify", Schema::String),
]);
const FILE: Schema = Schema::Struct(&[
    ("mirrors", Schema::Map(&MIRROR)),
    ("configs", Schema::Map(&Schema::Struct(&[("auth", AUTH), ("tls", TLS)]))),
    ("auths", Schema::Map(&AUTH)),
]);

/// An invalid `registries.yaml`. No variant holds a credential, because the message ends up in Pod events.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The parser's message, [without the offending value](without_value). Its own error would reveal that.
    #[error("{0}")]
    Syntax(String),
    #[error("{0}.tls.insecure_skip_verify: expected a boolean")]
    SkipVerify(String),
}

/// A parsed `registries.yaml`. The keys are hosts in lower case.
#[derive(Debug, Default)]
pub struct RegistriesFile {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, HostConfig>,
    pub warnings: Warnings,
}

/// A message for each setting that has no effect. None holds a credential.
#[derive(Debug, Default)]
pub struct Warnings(pub BTreeSet<String>);

/// The mirrors of one registry.
#[derive(Debug, Default)]
pub struct Mirror {
    pub endpoints: Vec<MirrorUrl>,
    /// Whether the file lists any endpoint, valid or not.
    pub lists_endpoints: bool,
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
    pub fn parse(text: &str, dir: &Path) -> Result<Self, FileError> {
        // The message ends up in Pod events.
        let (root, has_more) =
            schema::parse(text, &FILE).map_err(|error| FileError::Syntax(yaml::without_value(&error)))?;
        let mut warnings = Warnings::default();
        if has_more {
            warnings.ignore("the text after ---", "only the first YAML document is read");
        }
        for field in root.unknown_fields() {
            warnings.ignore(field, "unknown field");
        }
        if root.section("auths").next().is_some() {
            warnings.ignore("auths", "k3s does not use it either; move each entry to configs.HOST.auth");
        }

        let mut mirrors = BTreeMap::new();
        for (host, entry) in by_host(&root, "mirrors", &mut warnings) {
            let mirror = Mirror::new(&format!("mirrors.{host}"), entry, &mut warnings);
            mirrors.insert(host, mirror);
        }
        let mut configs = BTreeMap::new();
        for (host, entry) in by_host(&root, "configs", &mut warnings) {
            let config = HostConfig::new(&host, entry, dir, &mut warnings)?;
            configs.insert(host, config);
        }

        warnings.note_docker_hub_aliases("mirrors", &mirrors, DOCKER_HUB);
        warnings.note_docker_hub_aliases("configs", &configs, DOCKER_HUB_API);
        Ok(Self { mirrors, configs, warnings })
    }

    pub fn mirror(&self, registry: &str) -> Option<&Mirror> {
        find(&self.mirrors, registry).map(|(_, mirror)| mirror).or_else(|| self.mirrors.get(WILDCARD))
    }

    pub fn config(&self, host: &str) -> Option<&HostConfig> {
        find(&self.configs, api_host(host)).map(|(_, config)| config).or_else(|| self.configs.get(WILDCARD))
    }

    pub fn configs(&self) -> impl Iterator<Item = (&String, &HostConfig)> {
        self.configs.iter()
    }
}

impl Warnings {
    fn ignore(&mut self, setting: impl Display, reason: impl Display) {
        self.0.insert(format!("ignoring {setting}: {reason}"));
    }

    /// Reports the entries for Docker Hub other than the one that a lookup of `host` finds.
    fn note_docker_hub_aliases<T>(&mut self, section: &str, entries: &BTreeMap<String, T>, host: &str) {
        let Some((used, _)) = find(entries, host) else { return };
        for alias in entries.keys().filter(|key| *key != used && canonical_host(key) == DOCKER_HUB) {
            self.ignore(format_args!("{section}.{alias}"), format_args!("{section}.{used} applies to Docker Hub"));
        }
    }
}

impl Mirror {
    fn new(path: &str, entry: &Node, warnings: &mut Warnings) -> Self {
        let listed = entry.strings("endpoint");
        let mut endpoints = Vec::new();
        for (index, text) in listed.iter().enumerate() {
            // The text may contain a password.
            let setting = format!("{path}.endpoint[{index}]");
            match MirrorUrl::parse(text) {
                None => warnings.ignore(setting, "expected [http[s]://]HOST[:PORT][/PATH]"),
                Some((url, _)) if endpoints.contains(&url) => warnings.ignore(setting, "it is a duplicate"),
                Some((url, has_extras)) => {
                    if has_extras {
                        let setting = format_args!("the user, query and fragment of {setting}");
                        warnings.ignore(setting, "credentials belong under configs");
                    }
                    endpoints.push(url);
                }
            }
        }

        let mut rewrites: Vec<(Regex, String)> = Vec::new();
        for (pattern, replacement) in entry.section("rewrite") {
            rewrites.retain(|(earlier, _)| earlier.as_str() != pattern);
            match Regex::new(pattern) {
                Ok(pattern) => rewrites.push((pattern, replacement.as_str().to_owned())),
                Err(_) => warnings.ignore(format_args!("{path}.rewrite.{pattern:?}"), "invalid regular expression"),
            }
        }

        if endpoints.is_empty() && !rewrites.is_empty() {
            warnings.ignore(format_args!("{path}.rewrite"), "it applies only to endpoints, and there are none");
        }
        Self { endpoints, lists_endpoints: !listed.is_empty(), rewrites }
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
    /// Also returns whether the URL has a user, query or fragment, which containerd drops.
    fn parse(text: &str) -> Option<(Self, bool)> {
        let (plain_http, rest) = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(true), rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(false), rest),
            Some(_) => return None,
            None => (None, text),
        };

        // `Url` would drop port 443, which selects HTTPS for a loopback host.
        let authority = rest.split(['/', '?', '#']).next()?;
        let host = authority.rsplit('@').next().filter(|host| !host.is_empty() && !host.contains(['*', '\\']))?;
        let url = Url::parse(&format!("https://{rest}")).ok()?;
        let has_extras = host != authority || url.query().is_some() || url.fragment().is_some();

        let segments: Vec<&str> = url.path().split('/').filter(|segment| !segment.is_empty()).collect();
        let path = if segments.is_empty() { "/v2".to_owned() } else { format!("/{}", segments.join("/")) };
        Some((Self { plain_http, host: host.to_owned(), path }, has_extras))
    }
}

impl HostConfig {
    fn new(host: &str, entry: &Node, dir: &Path, warnings: &mut Warnings) -> Result<Self, FileError> {
        let path = format!("configs.{host}");
        let credentials = credentials(host, entry).unwrap_or_else(|reason| {
            warnings.ignore(format_args!("{path}.auth"), reason);
            None
        });

        let file = |field| Some(entry.string("tls", field)).filter(|file| !file.is_empty()).map(|file| dir.join(file));
        let certificate = file("cert_file");
        let key = file("key_file");
        if certificate.is_some() != key.is_some() {
            let setting = format_args!("the client certificate of {path}");
            warnings.ignore(setting, "cert_file and key_file must be set together");
        }

        let tls = Tls {
            ca_files: file("ca_file").into_iter().collect(),
            client_certificate: certificate.zip(key),
            skip_verify: schema::parse_bool(entry.string("tls", "insecure_skip_verify"))
                .ok_or(FileError::SkipVerify(path))?,
        };
        Ok(Self { credentials, tls })
    }
}

/// The reason that the `auth` of a host is unusable.
#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error(transparent)]
    Encoding(#[from] super::InvalidAuth),
    #[error("password needs a username")]
    PasswordWithoutUsername,
    #[error("it needs a host, because any Pod could otherwise send it to its own registry")]
    Wildcard,
}

fn credentials(host: &str, entry: &Node) -> Result<Option<Credentials>, AuthError> {
    let field = |name| entry.string("auth", name).to_owned();
    let username = field("username");
    let password = if username.is_empty() { String::new() } else { field("password") };

    match Credentials::from_docker(username, password, &field("auth"), field("identity_token"))? {
        None if !field("password").is_empty() => Err(AuthError::PasswordWithoutUsername),
        Some(_) if host == WILDCARD => Err(AuthError::Wildcard),
        credentials => Ok(credentials),
    }
}

/// Keys the entries of a section by host. Of several entries for one host, the last applies.
fn by_host<'a>(root: &'a Node, section: &'a str, warnings: &mut Warnings) -> BTreeMap<String, &'a Node> {
    let mut entries = BTreeMap::new();
    for (key, entry) in root.section(section) {
        let host = match MirrorUrl::parse(key) {
            // The second is containerd's name for the wildcard, which k3s passes on.
            _ if key == WILDCARD || key == "_default" => WILDCARD.to_owned(),
            Some((url, false)) if ["/v1", "/v2"].contains(&url.path.as_str()) => url.host.to_ascii_lowercase(),
            _ => {
                let without_user = key.rsplit('@').next().unwrap_or_default();
                warnings.ignore(format_args!("{section}.{without_user}"), "the key must be HOST[:PORT] or \"*\"");
                continue;
            }
        };
        if entries.insert(host.clone(), entry).is_some() {
            warnings.ignore(format_args!("an earlier entry {section}.{host}"), "the last one applies");
        }
    }
    entries
}

/// Finds the entry of `host`, or else of another spelling of it.
fn find<'a, T>(entries: &'a BTreeMap<String, T>, host: &str) -> Option<(&'a String, &'a T)> {
    let canonical = canonical_host(host);
    let exact = entries.get_key_value(&host.to_ascii_lowercase());
    exact.or_else(|| entries.iter().find(|(key, _)| canonical_host(key) == canonical))
}

/// Returns the host that serves the API of `registry`.
pub fn api_host(registry: &str) -> &str {
    if registry == DOCKER_HUB { DOCKER_HUB_API } else { registry }
}

/// Returns one spelling for all of a host's: lower case, without port 443, and `docker.io` for Docker Hub.
pub fn canonical_host(host: &str) -> String {
    match host.strip_suffix(":443").unwrap_or(host).to_ascii_lowercase() {
        host if host == "index.docker.io" || host == DOCKER_HUB_API => DOCKER_HUB.to_owned(),
        host => host,
    }
}
