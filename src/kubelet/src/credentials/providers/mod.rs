//! Kubelet credential providers: executables that return short-lived registry credentials for the whole node.

mod config;
mod plugin;

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
    sync::Arc,
    time::Duration,
};

use component_base::Clock;
use cri::v1;
use image_reference::Reference;
use jiff::Timestamp;
use parking_lot::Mutex;

use self::{
    config::ProviderConfig,
    plugin::{CacheKeyType, Login, PluginError},
};
use super::{
    Credential,
    keyring::{Keyring, matches},
};
use crate::{ConfigError, parse_duration, single_flight::SingleFlight};

/// How long a provider may run, as in the upstream kubelet.
const TIMEOUT: Duration = Duration::from_secs(60);

type Logins = BTreeMap<String, Login>;

/// The node's credential providers, with their caches. The default has none.
#[derive(Clone, Default)]
pub struct CredentialProviders(Arc<[Provider]>);

struct Provider {
    config: ProviderConfig,
    /// Responses by [`cache_key`].
    cache: Mutex<HashMap<String, CacheEntry>>,
    /// By repository. Replicas that start together share a process.
    runs: SingleFlight<Result<Logins, String>>,
}

struct CacheEntry {
    logins: Logins,
    /// Wall-clock time, which also advances while the host is suspended.
    received: Timestamp,
    duration: Duration,
}

impl CredentialProviders {
    /// Reads the `CredentialProviderConfig` file or directory `config`, whose executables are in `bin_dir`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or an executable is missing.
    pub fn load(config: &Path, bin_dir: &Path) -> Result<Self, ConfigError> {
        Ok(Self(config::load(config, bin_dir)?.into_iter().map(Provider::new).collect()))
    }

    /// Returns the credentials that the matching providers have for `image`, and a message for each one that failed.
    pub(crate) async fn lookup(&self, image: &Reference, clock: &dyn Clock) -> (Vec<Credential>, Vec<String>) {
        let (mut keyring, mut failures) = (Keyring::default(), Vec::new());
        for provider in self.0.iter() {
            if !provider.config.match_images.iter().any(|pattern| matches(pattern, image)) {
                continue;
            }
            match provider.logins(image, clock).await {
                Ok(logins) => {
                    for (key, Login { username, password }) in logins {
                        let auth = v1::AuthConfig { username, password, ..Default::default() };
                        keyring.add(&key, Credential { auth, secret_uid: None });
                    }
                }
                Err(cause) => failures.push(format!("Credential provider {} failed: {cause}", provider.config.name)),
            }
        }
        (keyring.lookup(image), failures)
    }
}

impl Provider {
    fn new(config: ProviderConfig) -> Self {
        Self { config, cache: Mutex::default(), runs: SingleFlight::default() }
    }

    async fn logins(&self, image: &Reference, clock: &dyn Clock) -> Result<Logins, String> {
        let fetch = async {
            match self.cached(image, clock.now()) {
                Some(logins) => Ok(logins),
                None => self.run(image, clock).await.map_err(|error| error.to_string()),
            }
        };
        self.runs.run(&image.name(), fetch).await
    }

    fn cached(&self, image: &Reference, now: Timestamp) -> Option<Logins> {
        let mut cache = self.cache.lock();
        // An entry from the future has an unknown age, because the clock was set back.
        cache.retain(|_, entry| {
            Duration::try_from(now.duration_since(entry.received)).is_ok_and(|age| age < entry.duration)
        });

        let types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        types.into_iter().find_map(|kind| Some(cache.get(&cache_key(kind, image))?.logins.clone()))
    }

    async fn run(&self, image: &Reference, clock: &dyn Clock) -> Result<Logins, PluginError> {
        let response = self.config.plugin.run(&image.name(), TIMEOUT).await?;
        let duration = match response.cache_duration.as_deref() {
            None => self.config.default_cache_duration,
            // Providers subtract a margin from the lifetime of their token.
            Some(negative) if negative.starts_with('-') => Duration::ZERO,
            Some(duration) => parse_duration(duration).map_err(|_| self.config.plugin.invalid_response())?,
        };

        let logins = response.auth.unwrap_or_default();
        if !duration.is_zero() {
            let entry = CacheEntry { logins: logins.clone(), received: clock.now(), duration };
            self.cache.lock().insert(cache_key(response.cache_key_type, image), entry);
        }
        Ok(logins)
    }
}

fn cache_key(kind: CacheKeyType, image: &Reference) -> String {
    match kind {
        CacheKeyType::Image => image.name(),
        CacheKeyType::Registry => image.registry().to_owned(),
        CacheKeyType::Global => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use component_base::clock::ManualClock;
    use futures::future::join_all;
    use serde_json::{Value, json};

    use super::{plugin::Plugin, *};

    const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

    fn shell(script: &str, env: Vec<(String, String)>) -> Plugin {
        Plugin { path: "/bin/sh".into(), args: vec!["-c".into(), script.into()], env, api_version: API_VERSION.into() }
    }

    /// A provider for `*.test` that logs its requests, with a default cache duration of one minute.
    struct Fixture {
        providers: CredentialProviders,
        requests: tempfile::NamedTempFile,
        clock: ManualClock,
    }

    impl Fixture {
        fn new(cache_key_type: &str, cache_duration: Option<&str>) -> Self {
            let requests = tempfile::NamedTempFile::new().unwrap();
            let response = json!({
                "apiVersion": API_VERSION, "kind": "CredentialProviderResponse",
                "cacheKeyType": cache_key_type, "cacheDuration": cache_duration,
                "auth": {"a.test": {"username": "u", "password": "p"}},
            });
            let env = vec![("LOG".into(), requests.path().display().to_string()), ("OUT".into(), response.to_string())];
            let provider = Provider::new(ProviderConfig {
                name: "test".to_owned(),
                match_images: vec!["*.test".to_owned()],
                default_cache_duration: Duration::from_secs(60),
                plugin: shell(r#"cat >>"$LOG"; echo "$OUT""#, env),
            });
            let clock = ManualClock::new(Timestamp::UNIX_EPOCH);
            Self { providers: CredentialProviders([provider].into()), requests, clock }
        }

        async fn users(&self, image: &str) -> Vec<String> {
            let (found, failures) = self.providers.lookup(&image.parse().unwrap(), &self.clock).await;
            assert_eq!(failures, [""; 0]);
            found.into_iter().map(|credential| credential.auth.username).collect()
        }

        fn requests(&self) -> Vec<Value> {
            let log = std::fs::read_to_string(&self.requests).unwrap();
            log.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
        }
    }

    #[tokio::test]
    async fn concurrent_lookups_share_a_request_for_the_repository() {
        let fixture = Fixture::new("Image", None);
        let users = join_all(["a.test/app:1", "a.test/app:2", "other.example/app"].map(|image| fixture.users(image)));
        assert_eq!(users.await, [vec!["u"], vec!["u"], vec![]]);

        let request = json!({"apiVersion": API_VERSION, "kind": "CredentialProviderRequest", "image": "a.test/app"});
        assert_eq!(fixture.requests(), [request]);
    }

    #[tokio::test]
    async fn response_is_cached_by_its_key_type() {
        for (kind, duration, runs) in
            [("Image", None, 3), ("Registry", None, 2), ("Global", None, 1), ("Global", Some("0s"), 4)]
        {
            let fixture = Fixture::new(kind, duration);
            for image in ["a.test/app", "a.test/app", "a.test/other", "b.test/app"] {
                assert_eq!(fixture.users(image).await.is_empty(), image.starts_with('b'));
            }
            assert_eq!(fixture.requests().len(), runs, "{kind}");
        }
    }

    #[tokio::test]
    async fn cached_response_expires_also_when_the_clock_is_set_back() {
        for (duration, seconds) in [(None, 60), (Some("1h0m0s"), 3_600)] {
            let fixture = Fixture::new("Global", duration);
            for (now, runs) in [(0, 1), (seconds - 1, 1), (seconds, 2), (0, 3)] {
                fixture.clock.set(Timestamp::from_second(now).unwrap());
                fixture.users("a.test/app").await;
                assert_eq!(fixture.requests().len(), runs, "{duration:?} at {now}");
            }
        }
    }

    #[tokio::test]
    async fn failures_are_reported_without_the_output() {
        let wrong_version = r#"echo '{"apiVersion":"v2","kind":"CredentialProviderResponse","cacheKeyType":"Image"}'"#;
        for (script, timeout, expected) in [
            ("echo secret >&2; exit 3", TIMEOUT, "exit status: 3"),
            ("echo secret", TIMEOUT, "not a CredentialProviderResponse"),
            (wrong_version, TIMEOUT, "not a CredentialProviderResponse"),
            ("exec yes secret", TIMEOUT, "larger than 1048576 bytes"),
            ("exec sleep 600", Duration::from_millis(50), "did not exit within 50ms"),
        ] {
            let error = shell(script, Vec::new()).run("a.test/app", timeout).await.err().expect(script).to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
