//! Matches the keys of a Docker config against images, with the rules of the upstream kubelet's keyring.

use std::collections::BTreeMap;

use image_reference::{DOCKER_HUB, Reference, split_port};

use super::Credential;

/// The key under which `docker login` stores the credentials of Docker Hub.
const DOCKER_HUB_KEY: &str = "index.docker.io";

/// Credentials by `HOST[:PORT][/PATH]`.
#[derive(Default)]
pub struct Keyring(BTreeMap<String, Vec<Credential>>);

impl Keyring {
    /// Adds credentials under a key of a Docker config, which may be a URL.
    pub fn add(&mut self, key: &str, credential: Credential) {
        let url = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
        let (host, path) = split_url(url);
        let path = if path.starts_with("/v1/") || path.starts_with("/v2/") { &path["/v1".len()..] } else { path };
        let path = if path == "/" { "" } else { path };
        self.0.entry(format!("{host}{path}")).or_default().push(credential);
    }

    /// Returns the credentials for `image`, in reverse order of their keys, which puts longer paths first.
    pub fn lookup(&self, image: &Reference) -> Vec<Credential> {
        let matching = self.0.iter().rev().filter(|(key, _)| matches(key, image));
        let found: Vec<Credential> = matching.flat_map(|(_, credentials)| credentials).cloned().collect();
        if found.is_empty() && image.registry() == DOCKER_HUB {
            return self.0.get(DOCKER_HUB_KEY).cloned().unwrap_or_default();
        }
        found
    }
}

/// Returns whether `HOST[:PORT][/PATH]` applies to `image`. The ports must be equal, `*` matches within one DNS label,
/// and the path is any prefix of the image's, not only one of whole components.
pub fn matches(pattern: &str, image: &Reference) -> bool {
    let (host, path) = split_url(pattern);
    let (globs, port) = split_port(host);
    let (labels, image_port) = split_port(image.registry());
    let globs = globs.split('.');
    let labels = labels.split('.');

    port.unwrap_or_default() == image_port.unwrap_or_default()
        && image.repository().starts_with(path.strip_prefix('/').unwrap_or(path))
        && globs.clone().count() == labels.clone().count()
        && globs.zip(labels).all(|(glob, label)| glob_matches(glob, label))
}

/// Returns whether `pattern` has the form that [`matches`] expects.
pub fn is_valid_pattern(pattern: &str) -> bool {
    let (name, port) = split_port(split_url(pattern).0);
    !name.is_empty() && !pattern.contains(' ') && port.is_none_or(|port| port.parse::<u16>().is_ok())
}

/// Returns the host and the path of a URL without a scheme.
fn split_url(url: &str) -> (&str, &str) {
    let url = url.split(['?', '#']).next().unwrap_or(url);
    let (authority, path) = url.split_at(url.find('/').unwrap_or(url.len()));
    (authority.rsplit('@').next().unwrap_or(authority), path)
}

fn glob_matches(glob: &str, label: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else { return glob == label };
    let (infixes, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let middle = label.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    middle.is_some_and(|middle| {
        infixes.split('*').try_fold(middle, |rest, infix| rest.split_once(infix).map(|(_, after)| after)).is_some()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the keys whose credentials are tried for `image`, in order.
    fn lookup(keys: &[&str], image: &str) -> Vec<String> {
        let mut keyring = Keyring::default();
        for key in keys {
            keyring.add(key, Credential { auth: Default::default(), owner_uid: Some((*key).to_owned()) });
        }
        keyring.lookup(&image.parse().unwrap()).into_iter().filter_map(|found| found.owner_uid).collect()
    }

    #[test]
    fn keys_match_like_those_of_the_upstream_kubelet() {
        for (key, image, expected) in [
            ("registry.example", "registry.example/team/app:1", true),
            ("https://registry.example/v2/", "registry.example/team/app:1", true),
            ("http://user@registry.example/?x", "registry.example/app", true),
            ("registry.example/v2/team", "registry.example/team/app:1", true),
            ("registry.example/v2", "registry.example/team/app:1", false),
            ("registry.example/team/", "registry.example/team/app:1", true),
            ("registry.example/te", "registry.example/team/app:1", true),
            ("registry.example/te/", "registry.example/team/app:1", false),
            ("registry.example/app:1", "registry.example/app:1", false),
            ("registry.example/*", "registry.example/app", false),
            ("registry.example", "registry.example:5000/app", false),
            ("registry.example:443", "registry.example/app", false),
            ("registry.example:*", "registry.example:5000/app", false),
            ("re*.*:5000", "registry.example:5000/app", true),
            ("*.example", "a.registry.example/app", false),
            ("registry.example.evil", "registry.example/app", false),
            ("[::1]:5000", "[::1]:5000/app", true),
            ("https://index.docker.io/v1/", "hello:1", true),
            ("docker.io/library", "hello:1", true),
            ("index.docker.io/library", "hello:1", false),
            ("https://index.docker.io/v1/", "localhost/hello", false),
        ] {
            assert_eq!(!lookup(&[key], image).is_empty(), expected, "{key} {image}");
        }
    }

    #[test]
    fn specific_keys_come_first_and_docker_hub_is_a_fallback() {
        let keys = ["*.test", "a.test/team", "https://a.test", "a.test"];
        assert_eq!(lookup(&keys, "a.test/team/app"), ["a.test/team", "https://a.test", "a.test", "*.test"]);
        assert_eq!(lookup(&["index.docker.io", "docker.io"], "app"), ["docker.io"]);
    }

    fn matches_by_backtracking(glob: &str, label: &str) -> bool {
        match glob.split_at_checked(1) {
            None => label.is_empty(),
            Some(("*", rest)) => (0..=label.len()).any(|skip| matches_by_backtracking(rest, &label[skip..])),
            Some((first, rest)) => label.strip_prefix(first).is_some_and(|label| matches_by_backtracking(rest, label)),
        }
    }

    proptest! {
        #[test]
        fn glob_agrees_with_backtracking(glob in "[ab*]{0,6}", label in "[ab]{0,6}") {
            prop_assert_eq!(glob_matches(&glob, &label), matches_by_backtracking(&glob, &label));
        }
    }
}
