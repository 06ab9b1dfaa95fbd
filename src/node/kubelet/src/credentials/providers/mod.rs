//! Kubelet credential providers: executables that return short-lived registry credentials, for the whole node or for
//! a ServiceAccount.

mod config;
mod plugin;
mod service_account;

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

pub use self::service_account::PodAccount;
use self::{
    config::ProviderConfig,
    plugin::{CacheKeyType, Login, PluginError},
    service_account::{CacheType, Identity},
};
use super::{
    Credential, CredentialId,
    keyring::{Keyring, matches},
};
use crate::{ConfigError, single_flight::SingleFlight};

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
    /// By repository and cache scope. Replicas that start together share a process.
    runs: SingleFlight<Result<Logins, Arc<PluginError>>>,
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
    pub(crate) async fn lookup(
        &self,
        image: &Reference,
        account: Option<&PodAccount<'_>>,
        clock: &dyn Clock,
    ) -> (Vec<Credential>, Vec<String>) {
        let mut keyring = Keyring::default();
        let mut failures = Vec::new();
        for provider in self.0.iter() {
            if !provider.matches(image) {
                continue;
            }
            match provider.credentials(image, account, clock).await {
                Ok(found) => found.into_iter().for_each(|(key, credential)| keyring.add(&key, credential)),
                Err(cause) => failures.push(format!("Credential provider {} failed: {cause}", provider.config.name)),
            }
        }
        (keyring.lookup(image), failures)
    }

    /// Returns the ID under which the pulls of `image` with the Pod's ServiceAccount are recorded, if a provider makes
    /// any.
    pub(crate) async fn account_id(&self, image: &Reference, account: &PodAccount<'_>) -> Option<CredentialId> {
        let attributes =
            self.0.iter().find_map(|it| it.config.token_attributes.as_ref().filter(|_| it.matches(image)))?;
        Some(CredentialId { owner_uid: account.uid(attributes).await?, hash: String::new() })
    }
}

impl Provider {
    fn new(config: ProviderConfig) -> Self {
        Self { config, cache: Mutex::default(), runs: SingleFlight::default() }
    }

    fn matches(&self, image: &Reference) -> bool {
        self.config.match_images.iter().any(|pattern| matches(pattern, image))
    }

    /// Returns the credentials with their keys, which are those of a Docker config.
    async fn credentials(
        &self,
        image: &Reference,
        account: Option<&PodAccount<'_>>,
        clock: &dyn Clock,
    ) -> Result<Vec<(String, Credential)>, Arc<PluginError>> {
        let identity = match (&self.config.token_attributes, account) {
            (Some(attributes), Some(account)) => match account.identity(attributes).await.map_err(PluginError::from)? {
                None => return Ok(Vec::new()),
                identity => identity,
            },
            (Some(attributes), None) if attributes.require_service_account => return Ok(Vec::new()),
            _ => None,
        };

        let logins = self.logins(image, identity.as_ref(), clock).await?;
        let owner_uid = identity.map(|identity| identity.account_uid);
        let credential = |(key, Login { username, password })| {
            let auth = v1::AuthConfig { username, password, ..Default::default() };
            (key, Credential { auth, owner_uid: owner_uid.clone() })
        };
        Ok(logins.into_iter().map(credential).collect())
    }

    async fn logins(
        &self,
        image: &Reference,
        identity: Option<&Identity>,
        clock: &dyn Clock,
    ) -> Result<Logins, Arc<PluginError>> {
        let scope = self.cache_scope(identity);
        let fetch = async {
            match self.cached(image, &scope, clock.now()) {
                Some(logins) => Ok(logins),
                None => self.run(image, identity, clock).await.map_err(Arc::new),
            }
        };
        self.runs.run(&cache_key(CacheKeyType::Image, image, &scope), fetch).await
    }

    fn cache_type(&self) -> Option<CacheType> {
        self.config.token_attributes.as_ref().map(|attributes| attributes.cache_type)
    }

    /// Returns a string that is equal for the Pods that may share a response.
    fn cache_scope(&self, identity: Option<&Identity>) -> String {
        identity.zip(self.cache_type()).map(|(identity, kind)| identity.cache_scope(kind)).unwrap_or_default()
    }

    fn cached(&self, image: &Reference, scope: &str, now: Timestamp) -> Option<Logins> {
        let mut cache = self.cache.lock();
        // An entry from the future has an unknown age, because the clock was set back.
        cache.retain(|_, entry| {
            Duration::try_from(now.duration_since(entry.received)).is_ok_and(|age| age < entry.duration)
        });

        let types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        types.into_iter().find_map(|kind| Some(cache.get(&cache_key(kind, image, scope))?.logins.clone()))
    }

    async fn run(
        &self,
        image: &Reference,
        identity: Option<&Identity>,
        clock: &dyn Clock,
    ) -> Result<Logins, PluginError> {
        let response = self.config.plugin.run(&image.name(), identity, TIMEOUT).await?;
        let duration = match response.cache_duration.as_deref() {
            None => self.config.default_cache_duration,
            // Providers subtract a margin from the lifetime of their token.
            Some(negative) if negative.starts_with('-') => Duration::ZERO,
            Some(duration) => {
                apimachinery::duration::parse(duration).map_err(|_| self.config.plugin.invalid_response())?
            }
        };

        let logins = response.auth.unwrap_or_default();
        // Other Pods would get this Pod's token from the cache.
        let is_token = |login: &Login| identity.is_some_and(|identity| identity.token == login.password);
        if self.cache_type() == Some(CacheType::ServiceAccount) && logins.values().any(is_token) {
            return Err(PluginError::TokenAsPassword);
        }

        if !duration.is_zero() {
            let entry = CacheEntry { logins: logins.clone(), received: clock.now(), duration };
            self.cache.lock().insert(cache_key(response.cache_key_type, image, &self.cache_scope(identity)), entry);
        }
        Ok(logins)
    }
}

fn cache_key(kind: CacheKeyType, image: &Reference, scope: &str) -> String {
    match kind {
        CacheKeyType::Image => format!("{} {scope}", image.name()),
        CacheKeyType::Registry => format!("{} {scope}", image.registry()),
        CacheKeyType::Global => format!(" {scope}"),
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
            Self::with_attributes(cache_key_type, cache_duration, Value::Null)
        }

        fn with_tokens(cache_type: &str) -> Self {
            let attributes =
                json!({"serviceAccountTokenAudience": "a", "cacheType": cache_type, "requireServiceAccount": true});
            Self::with_attributes("Global", None, attributes)
        }

        fn with_attributes(cache_key_type: &str, cache_duration: Option<&str>, token_attributes: Value) -> Self {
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
                token_attributes: serde_json::from_value(token_attributes).unwrap(),
                plugin: shell(r#"cat >>"$LOG"; echo "$OUT""#, env),
            });
            let clock = ManualClock::new(Timestamp::UNIX_EPOCH);
            Self { providers: CredentialProviders([provider].into()), requests, clock }
        }

        async fn users(&self, image: &str) -> Vec<String> {
            let (found, failures) = self.providers.lookup(&image.parse().unwrap(), None, &self.clock).await;
            assert_eq!(failures, [""; 0]);
            found.into_iter().map(|credential| credential.auth.username).collect()
        }

        async fn logins(&self, account_uid: &str, token: &str, role: &str) -> Result<Logins, Arc<PluginError>> {
            let annotations = BTreeMap::from([("role".to_owned(), role.to_owned())]);
            let identity = Identity { account_uid: account_uid.to_owned(), token: token.to_owned(), annotations };
            self.providers.0[0].logins(&"a.test/app".parse().unwrap(), Some(&identity), &self.clock).await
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
    async fn response_for_a_service_account_is_shared_as_its_cache_type_allows() {
        for (cache_type, tokens) in [("Token", &["1", "2", "3", "4"][..]), ("ServiceAccount", &["1", "3", "4"])] {
            let fixture = Fixture::with_tokens(cache_type);
            for (uid, token, role) in
                [("a", "1", "x"), ("a", "1", "x"), ("a", "2", "x"), ("a", "3", "y"), ("b", "4", "x")]
            {
                assert!(fixture.logins(uid, token, role).await.is_ok());
            }
            assert!(fixture.users("a.test/app").await.is_empty(), "a Pod without a ServiceAccount gets nothing");

            let requests = fixture.requests();
            assert_eq!(Vec::from_iter(requests.iter().flat_map(|it| it["serviceAccountToken"].as_str())), tokens);
            assert_eq!(requests[0]["serviceAccountAnnotations"], json!({"role": "x"}));
        }
    }

    #[tokio::test]
    async fn token_is_a_valid_password_only_if_it_is_cached_by_token() {
        assert!(Fixture::with_tokens("Token").logins("a", "p", "x").await.is_ok());
        let shared = Fixture::with_tokens("ServiceAccount").logins("a", "p", "x").await;
        assert!(matches!(shared.err().as_deref(), Some(PluginError::TokenAsPassword)));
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
            let error =
                shell(script, Vec::new()).run("a.test/app", None, timeout).await.err().expect(script).to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
