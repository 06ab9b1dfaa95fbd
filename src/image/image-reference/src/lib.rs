//! Parses and normalizes image references, for the kubelet and the image store.
//!
//! The regex in `oci-client` costs a process 12 MB and 100 ms, so this parser replaces it. The tests compare the two.

#![forbid(unsafe_code)]

use std::{fmt, net::Ipv6Addr, str::FromStr};

/// The registry of references that name none.
pub const DOCKER_HUB: &str = "docker.io";
/// The cluster registry's host name in image references. It is never resolved: nodes pull through their agent.
pub const CLUSTER_REGISTRY: &str = "registry.coracle.internal";
const DOCKER_HUB_OLD: &str = "index.docker.io";
const DOCKER_OFFICIAL: &str = "library";
const DEFAULT_TAG: &str = "latest";
const REPOSITORY_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// A valid `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`. The registry defaults to Docker Hub, and the tag to `latest` if there is
/// no digest. It displays with those defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<String>,
}

/// A string that is not an image reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid reference format: {0:?}")]
pub struct InvalidReference(String);

impl Reference {
    /// Returns `HOST[:PORT]`.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns the path within the registry, such as `library/busybox`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns `REGISTRY/REPOSITORY`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    /// Returns the repository of the cluster registry that has the image, or would mirror it.
    pub fn cluster_repository(&self) -> String {
        let host = self.registry().to_ascii_lowercase().replace(':', "_");
        let repository = self.repository();
        if host == CLUSTER_REGISTRY { repository.to_owned() } else { format!("{host}/{repository}") }
    }

    /// Returns the tag, which is `None` only if there is a digest.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// Returns `ALGORITHM:HEX`.
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// Returns what selects the manifest in a registry. A digest takes precedence over a tag.
    pub fn digest_or_tag(&self) -> &str {
        self.digest().or(self.tag()).unwrap_or(DEFAULT_TAG)
    }

    /// Returns the form in which runtimes list images: the name with either a digest or a tag.
    pub fn normalized(&self) -> String {
        let separator = if self.digest.is_some() { '@' } else { ':' };
        format!("{}{separator}{}", self.name(), self.digest_or_tag())
    }
}

impl FromStr for Reference {
    type Err = InvalidReference;

    fn from_str(text: &str) -> Result<Self, InvalidReference> {
        split(text).ok_or_else(|| InvalidReference(text.to_owned()))
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.registry, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(formatter, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(formatter, "@{digest}"))
    }
}

/// Parses `text` and returns its [normalized](Reference::normalized) form.
///
/// # Errors
/// Fails if `text` is not a valid reference.
pub fn normalize(text: &str) -> Result<String, InvalidReference> {
    text.parse().map(|reference: Reference| reference.normalized())
}

/// Splits `HOST[:PORT]`. An IPv6 address keeps its brackets.
pub fn split_port(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if !host.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    }
}

fn split(text: &str) -> Option<Reference> {
    let (named, digest) = text.split_once('@').map_or((text, None), |(named, digest)| (named, Some(digest)));
    let path_start = named.rfind('/').map_or(0, |slash| slash + 1);
    let (name, tag) = match named[path_start..].split_once(':') {
        Some((last, tag)) => (&named[..path_start + last.len()], Some(tag)),
        None => (named, None),
    };
    let (registry, path) = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
        _ => (DOCKER_HUB, name),
    };
    let registry = if registry == DOCKER_HUB_OLD { DOCKER_HUB } else { registry };
    let repository = match path.contains('/') {
        false if registry == DOCKER_HUB => format!("{DOCKER_OFFICIAL}/{path}"),
        _ => path.to_owned(),
    };

    let valid =
        is_host(registry) && is_repository(&repository) && tag.is_none_or(is_tag) && digest.is_none_or(is_digest);
    let tag = tag.or(digest.is_none().then_some(DEFAULT_TAG));
    valid.then(|| Reference {
        registry: registry.to_owned(),
        repository,
        tag: tag.map(str::to_owned),
        digest: digest.map(str::to_owned),
    })
}

fn is_host(host: &str) -> bool {
    let (name, port) = split_port(host);
    let label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let ipv6 = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    ipv6.map_or_else(|| name.split('.').all(label), |address| address.parse::<Ipv6Addr>().is_ok())
        && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Whether `name` is a valid path within a registry, such as `team/my-app`.
pub fn is_repository(name: &str) -> bool {
    name.len() <= REPOSITORY_BYTES_MAX && name.split('/').all(is_path_part)
}

/// Accepts lowercase letters and digits, separated by `.`, `_`, `__`, or any number of `-`.
fn is_path_part(part: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let mut separators = part.split(|c: char| c.is_ascii() && plain(c as u8)).filter(|between| !between.is_empty());
    part.bytes().next().is_some_and(plain)
        && part.bytes().next_back().is_some_and(plain)
        && separators.all(|between| matches!(between, "." | "_" | "__") || between.bytes().all(|byte| byte == b'-'))
}

/// Whether `tag` has at most 128 letters, digits, `_`, `.` and `-`, and starts with none of the last two.
pub fn is_tag(tag: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    tag.len() <= TAG_BYTES_MAX
        && tag.bytes().next().is_some_and(word)
        && tag.bytes().all(|byte| word(byte) || matches!(byte, b'.' | b'-'))
}

/// Checks only the form and length. The store rejects unsupported algorithms later.
fn is_digest(digest: &str) -> bool {
    let Some((algorithm, hex)) = digest.split_once(':') else { return false };
    let part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let length = match algorithm {
        "sha256" => hex.len() == 64,
        "sha384" => hex.len() == 96,
        "sha512" => hex.len() == 128,
        _other => false,
    };
    length && algorithm.split(['-', '_', '+', '.']).all(part) && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assert_matches_oci_client(text: &str) {
        let theirs = text.parse::<oci_client::Reference>().ok();
        match split(text) {
            Some(ours) => assert_eq!(Some(ours.to_string()), theirs.map(|theirs| theirs.whole()), "{text:?}"),
            // `oci-client` also accepts uppercase letters in a first component that is not a host, `_` in hosts, and
            // non-ASCII tags. No registry does.
            None => assert!(
                theirs.is_none_or(|theirs| {
                    !text.is_ascii() || theirs.repository().contains(char::is_uppercase) || !is_host(theirs.registry())
                }),
                "{text:?}"
            ),
        }
    }

    #[test]
    fn known_references_parse_like_oci_client() {
        let digest = format!("sha256:{}", "0aF1".repeat(16));
        for name in [
            "",
            "a",
            "a/b",
            "a.b/c",
            "localhost/a",
            "localhost:5000/a/b",
            "index.docker.io/a",
            "A/b",
            "a..b",
            "a__b",
            "a___b",
            "a-_b",
            "a---b",
            "2.c0_b/2",
            "-a",
            "a-",
            "UPPER.io/a",
            "a.b:x/c",
            "a:5000/b",
            "a/b/",
            "/a",
            "a//b",
            "ghcr.io/acme/shop",
            "a b",
            "é",
        ] {
            for end in [
                "",
                ":v1",
                ":",
                ":.x",
                ":v1.0-x_y",
                ":é",
                "@",
                &format!("@{digest}"),
                &format!(":v1@{digest}"),
                "@sha256:00",
                "@md5:00",
            ] {
                assert_matches_oci_client(&format!("{name}{end}"));
            }
        }

        assert_matches_oci_client(&format!("a:{}", "x".repeat(129)));
        assert_matches_oci_client(&format!("a.io/{}", "x".repeat(256)));
    }

    #[test]
    fn references_are_normalized_like_those_of_runtimes() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (text, expected) in [
            ("app", "docker.io/library/app:latest"),
            ("index.docker.io/team/app:v1", "docker.io/team/app:v1"),
            ("[::1]:5000/app", "[::1]:5000/app:latest"),
            ("[::1]/app:v1", "[::1]/app:v1"),
            (&format!("localhost:5000/app:v1@{digest}"), &format!("localhost:5000/app@{digest}")),
            (&format!("app@{digest}"), &format!("docker.io/library/app@{digest}")),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected));
        }
        for text in ["not a name", "[::x]/app", "::1/app"] {
            assert!(normalize(text).expect_err("must be rejected").to_string().contains(text));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn arbitrary_references_parse_like_oci_client(text in "[a-cA-Z0-9./:@_-]{0,24}") {
            assert_matches_oci_client(&text);
        }
    }
}
