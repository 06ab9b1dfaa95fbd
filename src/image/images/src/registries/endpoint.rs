//! Resolves an image to the endpoints that may serve it.

use std::{collections::BTreeMap, net::IpAddr};

use image_reference::{Reference, split_port};

use super::{
    Credentials, Registries, Tls,
    file::{MirrorUrl, RegistriesFile, api_host, canonical_host},
};
use crate::ImageError;

/// One repository of a registry or of a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub scheme: Scheme,
    /// `HOST[:PORT]`.
    pub host: String,
    /// The path under which the repositories are, normally `/v2`.
    pub path: String,
    pub repository: String,
    /// The registry that this endpoint mirrors. Caching proxies read it from the `ns` query parameter.
    pub mirrored: Option<String>,
    pub credentials: Option<Credentials>,
    /// The credentials of every host that has any, by canonical host. A redirect may lead to one of them.
    redirect_credentials: BTreeMap<String, Credentials>,
    pub tls: Tls,
}

/// The transport to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
    /// HTTPS, or plain HTTP if the server does not offer TLS.
    HttpsThenHttp,
}

impl Endpoint {
    /// Returns the credentials that belong to `host`, which is `HOST[:PORT]`.
    pub fn credentials_of(&self, host: &str) -> Option<&Credentials> {
        let host = canonical_host(host);
        if host == canonical_host(&self.host) {
            self.credentials.as_ref()
        } else {
            self.redirect_credentials.get(&host)
        }
    }
}

impl Registries {
    /// Returns the endpoints to try for `image`, in order: its registry's mirrors, then the registry itself. There is at
    /// least one. `credentials` replace the configured ones of the image's registry, and are not sent to other hosts.
    pub(crate) fn endpoints(
        &self,
        image: &Reference,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<Endpoint>, ImageError> {
        let file = self.read_file()?;
        let registry = image.registry();
        let mut redirect_credentials = self.credentials_by_host(&file);
        redirect_credentials.extend(credentials.map(|own| (canonical_host(registry), own.clone())));
        let endpoint = |url: &MirrorUrl, repository: String| {
            let mut endpoint = self.endpoint(&file, url, repository);
            endpoint.redirect_credentials.clone_from(&redirect_credentials);
            if canonical_host(&url.host) != canonical_host(registry) {
                endpoint.mirrored = Some(registry.to_owned());
            } else if credentials.is_some() {
                endpoint.credentials = credentials.cloned();
            }
            endpoint
        };

        let mut endpoints = Vec::new();
        if let Some(mirror) = file.mirror(registry) {
            if self.disable_default_endpoint && mirror.lists_endpoints && mirror.endpoints.is_empty() {
                let message = format!("registries.yaml lists no valid endpoint for {registry}");
                return Err(ImageError::Registry { image: image.to_string(), message });
            }
            endpoints.extend(mirror.endpoints.iter().map(|url| endpoint(url, mirror.rewrite(image.repository()))));
        }

        let url = MirrorUrl { plain_http: None, host: registry.to_owned(), path: "/v2".to_owned() };
        let default = endpoint(&url, image.repository().to_owned());
        let is_listed = endpoints.iter().any(|listed| {
            listed.mirrored.is_none() && (&listed.path, &listed.repository) == (&default.path, &default.repository)
        });
        if endpoints.is_empty() || !(self.disable_default_endpoint || is_listed) {
            endpoints.push(default);
        }
        Ok(endpoints)
    }

    /// Returns the settings for requests to `host` that are not for an image.
    pub(crate) fn host_endpoint(&self, host: &str) -> Result<Endpoint, ImageError> {
        let url = MirrorUrl { plain_http: None, host: host.to_owned(), path: String::new() };
        let mut endpoint = self.endpoint(&self.read_file()?, &url, String::new());
        endpoint.credentials = None;
        endpoint.tls.client_certificate = None;
        Ok(endpoint)
    }

    fn credentials_by_host(&self, file: &RegistriesFile) -> BTreeMap<String, Credentials> {
        let options = self.registries.iter().map(|(host, options)| (host, options.credentials.as_ref()));
        let configs = file.configs().map(|(host, _)| (host, file.config(host).and_then(|it| it.credentials.as_ref())));
        options.chain(configs).filter_map(|(host, found)| Some((canonical_host(host), found?.clone()))).collect()
    }

    fn endpoint(&self, file: &RegistriesFile, url: &MirrorUrl, repository: String) -> Endpoint {
        let options = self.registries.get(&url.host).cloned().unwrap_or_default();
        let config = file.config(&url.host);
        let scheme = match url.plain_http {
            Some(true) => Scheme::Http,
            Some(false) => Scheme::Https,
            None if options.plain_http => Scheme::Http,
            None if is_loopback(&url.host) && !url.host.ends_with(":443") => Scheme::HttpsThenHttp,
            None => Scheme::Https,
        };

        let mut tls = config.map(|config| config.tls.clone()).unwrap_or_default();
        tls.ca_files.extend(options.ca_file.iter().chain(&self.ca_files).cloned());
        Endpoint {
            scheme,
            host: api_host(&url.host).to_owned(),
            path: url.path.clone(),
            repository,
            mirrored: None,
            credentials: config.and_then(|config| config.credentials.clone()).or(options.credentials),
            redirect_credentials: BTreeMap::new(),
            tls,
        }
    }
}

fn is_loopback(host: &str) -> bool {
    let (name, _) = split_port(host);
    name.eq_ignore_ascii_case("localhost")
        || name.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
mirrors:
  docker.io:
    endpoint: [http://cache.test:5000, https://harbor.test/v2/hub/]
    rewrite: {'^library/(.*)': 'official/$1'}
  plain.test:
    endpoint: [http://plain.test]
  direct.test:
  typo.test:
    endpoint: ['htps://mirror.test']
  '*':
    endpoint: [all.test]
configs:
  harbor.test: {auth: {identity_token: mirror}}
  docker.io: {auth: {identity_token: node}}
";

    fn resolve(
        image: &str,
        credentials: Option<&Credentials>,
        disable_default_endpoint: bool,
    ) -> Result<Vec<Endpoint>, ImageError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, FILE).unwrap();
        let registries =
            Registries { file: Some(file.path().to_owned()), disable_default_endpoint, ..Registries::default() };
        registries.endpoints(&image.parse().unwrap(), credentials)
    }

    fn endpoints(image: &str, credentials: Option<&Credentials>, disable_default_endpoint: bool) -> Vec<Endpoint> {
        resolve(image, credentials, disable_default_endpoint).unwrap()
    }

    fn urls(image: &str, disable_default_endpoint: bool) -> Vec<String> {
        let url = |Endpoint { scheme, host, path, repository, .. }| format!("{scheme:?} {host}{path}/{repository}");
        endpoints(image, None, disable_default_endpoint).into_iter().map(url).collect()
    }

    #[test]
    fn mirrors_precede_the_registry_which_is_not_rewritten() {
        let mirrors = ["Http cache.test:5000/v2/official/app", "Https harbor.test/v2/hub/official/app"];
        assert_eq!(urls("app", false), [mirrors[0], mirrors[1], "Https registry-1.docker.io/v2/library/app"]);
        assert_eq!(urls("app", true), mirrors);
        assert_eq!(urls("plain.test/app", false), ["Http plain.test/v2/app"]);
        assert_eq!(urls("direct.test/app", true), ["Https direct.test/v2/app"]);
        assert_eq!(urls("other.test/app", false), ["Https all.test/v2/app", "Https other.test/v2/app"]);
    }

    #[test]
    fn invalid_endpoint_does_not_enable_a_disabled_default_endpoint() {
        assert_eq!(urls("typo.test/app", false), ["Https typo.test/v2/app"]);
        assert!(resolve("typo.test/app", None, true).is_err());
    }

    #[test]
    fn pull_credentials_go_only_to_the_registry_of_the_image() {
        let token = |token: &str| Some(Credentials::IdentityToken(token.to_owned()));
        for (own, expected) in [(None, token("node")), (token("pod"), token("pod"))] {
            let sent = endpoints("app", own.as_ref(), false).into_iter().map(|endpoint| endpoint.credentials);
            assert_eq!(sent.collect::<Vec<_>>(), [None, token("mirror"), expected]);
        }
    }

    #[test]
    fn only_loopback_hosts_fall_back_to_plain_http() {
        let scheme = |host: &str| {
            Registries::default().endpoints(&format!("{host}/app").parse().unwrap(), None).unwrap()[0].scheme
        };
        for host in ["localhost", "localhost:5000", "127.0.0.1:5000", "[::1]:5000"] {
            assert_eq!(scheme(host), Scheme::HttpsThenHttp, "{host}");
        }
        for host in ["localhost:443", "localhost.test:5000", "127.0.0.1.test", "10.0.0.1:5000"] {
            assert_eq!(scheme(host), Scheme::Https, "{host}");
        }
    }
}
