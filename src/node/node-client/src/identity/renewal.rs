//! Certificate rotation without a restart. Expired certificates are renewed too, after a long downtime or a wrong
//! clock.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use cluster_network::node_ips;
use component_base::{Backoff, SharedClock};
use futures::{StreamExt, TryFutureExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Api;

use super::{
    Identity, JoinError, bootstrap_certificate,
    key_pair::CertifiedKeyPair,
    object_watch::watch_object,
    request::{self, CertificateKind, RequestError},
    trust::Published,
};

/// The longest sleep. A clock step that expires the certificates is noticed within it, before the node is marked
/// unreachable. The kubelet renews its Lease as often, so this adds no wake-ups.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// The delay before a serving certificate that was invalid on arrival is requested again.
const SKEW_RETRY: Duration = Duration::from_secs(3600);
/// First DNS labels of the API server's names. A CSR that contains such a name is not approved automatically.
const API_SERVER_LABELS: [&str; 2] = ["kubernetes", "localhost"];

/// Rotates the client certificate. Never returns.
pub(super) async fn client(identity: Arc<Identity>) {
    let path = identity.files.client();
    let mut key_pair = read(&path);
    let mut backoff = RENEWAL_BACKOFF;
    let mut published = identity.trust.published.subscribe();
    loop {
        let current = key_pair.as_ref().filter(|key_pair| published.borrow_and_update().is_current_client(key_pair));
        let at = current.map_or(Timestamp::MIN, |key_pair| key_pair.renew_at(identity.jitter()));
        tokio::select! {
            () = sleep_until_wall_time(&identity.clock, at) => {}
            _ = published.changed() => continue,
        }

        match identity.renew(identity.certificate(), Published::is_current_client).await {
            Ok(new) => {
                persist(&identity, &new, &path);
                match identity.client_certificate.set(new.pem(), new.pem()) {
                    Ok(()) => identity.pool.renew(),
                    Err(error) => tracing::error!(%error, "failed to load the renewed client certificate"),
                }
                tracing::info!(expiry = %new.expiry(), "renewed the node's client certificate");
                key_pair = Some(new);
                backoff.reset();
            }
            Err(error) => {
                tracing::warn!(%error, "failed to renew the node's client certificate; retrying");

                // The node can do nothing without a valid certificate, so it retries sooner.
                let is_valid = key_pair.as_ref().is_some_and(|key_pair| key_pair.expiry() > identity.clock.now());
                let delay = backoff.next_delay();
                tokio::time::sleep(if is_valid { delay } else { delay.min(RECHECK_INTERVAL) }).await;
            }
        }
    }
}

/// Requests and rotates the kubelet's serving certificate, also when the node's addresses change. Never returns.
pub(super) async fn serving(identity: Arc<Identity>, client: kube::Client) {
    let path = identity.files.serving();
    let mut key_pair = read(&path);
    if let Some(stored) = &key_pair {
        install_serving(&identity, stored);
    }

    let mut nodes = watch_object(Api::<Node>::all(client.clone()), &identity.node_name);
    let mut hosts = BTreeSet::new();
    let mut backoff = RENEWAL_BACKOFF;
    let mut not_before = Timestamp::MIN;
    let mut published = identity.trust.published.subscribe();
    loop {
        let due = match &key_pair {
            Some(key_pair)
                if *key_pair.hosts() == hosts
                    && key_pair.is_valid(identity.clock.now())
                    && published.borrow_and_update().is_current_serving(key_pair) =>
            {
                key_pair.renew_at(identity.jitter())
            }
            _ => not_before,
        };

        tokio::select! {
            Some(node) = nodes.next() => hosts = node_hosts(&node),
            _ = published.changed() => {}
            () = sleep_until_wall_time(&identity.clock, due.max(not_before)), if !hosts.is_empty() => {
                let wanted = CertificateKind::Serving(hosts.iter().cloned().collect());
                let requested = request::certificate(client.clone(), &identity.node_name, &wanted);
                match identity.renew(requested.map_err(JoinError::Request), Published::is_current_serving).await {
                    Ok(new) => {
                        persist(&identity, &new, &path);
                        install_serving(&identity, &new);
                        tracing::info!(expiry = %new.expiry(), ?hosts, "received a kubelet serving certificate");
                        // If the signer's clock differs from this one, another request would get the same dates.
                        let now = identity.clock.now();
                        not_before =
                            if new.is_valid(now) { Timestamp::MIN } else { now.checked_add(SKEW_RETRY).unwrap_or(now) };
                        key_pair = Some(new);
                        backoff.reset();
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to get a kubelet serving certificate; retrying");
                        not_before = identity.clock.now().checked_add(backoff.next_delay()).unwrap_or(Timestamp::MAX);
                    }
                }
            }
        }
    }
}

impl Identity {
    /// Awaits a certificate request and records the generation. Fails if a replaced CA signed it, so that the caller
    /// backs off.
    async fn renew(
        &self,
        request: impl Future<Output = Result<CertifiedKeyPair, JoinError>>,
        is_current: fn(&Published, &CertifiedKeyPair) -> bool,
    ) -> Result<CertifiedKeyPair, JoinError> {
        let generation = self.trust.published.borrow().generation;
        let new = request.await?.with_generation(generation);
        if is_current(&self.trust.published.borrow(), &new) { Ok(new) } else { Err(JoinError::Outdated) }
    }

    /// Requests a client certificate with the current one or, if the Node has been deleted, with the join token.
    async fn certificate(&self) -> Result<CertifiedKeyPair, JoinError> {
        match request::certificate(self.client(), &self.node_name, &CertificateKind::Client).await {
            Err(RequestError::Unauthorized) => {}
            result => return result.map_err(JoinError::Request),
        }
        let Some(token) = &self.token else { return Err(JoinError::NodeDeleted { node: self.node_name.clone() }) };
        bootstrap_certificate(&self.servers, self.trust.cluster.clone(), &self.node_name, token, &self.entropy).await
    }

    /// A random number between 0 and 1.
    fn jitter(&self) -> f64 {
        let mut bytes = [0; 4];
        self.entropy.fill(&mut bytes);
        f64::from(u32::from_le_bytes(bytes)) / f64::from(u32::MAX)
    }
}

fn install_serving(identity: &Identity, key_pair: &CertifiedKeyPair) {
    if let Err(error) = identity.serving.set(key_pair.pem().as_bytes(), key_pair.pem().as_bytes()) {
        tracing::error!(%error, "failed to load the kubelet serving certificate");
    }
}

/// Loads a persisted certificate. An unreadable one is treated as missing, and so is requested again.
fn read(path: &std::path::Path) -> Option<CertifiedKeyPair> {
    CertifiedKeyPair::read(path)
        .inspect_err(|error| tracing::warn!(%error, "failed to load a certificate; requesting a new one"))
        .ok()
        .flatten()
}

fn persist(identity: &Identity, key_pair: &CertifiedKeyPair, path: &std::path::Path) {
    if let Err(error) = key_pair.write(path) {
        tracing::error!(%error, "failed to persist a certificate; a restart will request a new one");
    }
    identity.renewed.notify_one();
}

/// The Node's names and IPs that it can get a certificate for.
fn node_hosts(node: &Node) -> BTreeSet<String> {
    let hosts = node_ips::serving_hosts(node).map(str::to_owned);
    hosts.filter(|host| !API_SERVER_LABELS.contains(&host.split('.').next().unwrap_or(host))).collect()
}

/// Sleeps until the wall clock reaches `at`, following clock steps.
async fn sleep_until_wall_time(clock: &SharedClock, at: Timestamp) {
    loop {
        let jump = clock.jump();
        let left = Duration::try_from(at.duration_since(clock.now())).unwrap_or_default();
        if left.is_zero() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(left.min(RECHECK_INTERVAL)) => {}
            () = jump => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use api_client::pool::{self, Pool, PoolConfig, Servers};
    use component_base::{
        clock::{Clock, Jump, ManualClock},
        entropy::SeededEntropy,
    };
    use http::{Method, Request, Response, StatusCode};
    use http_body_util::{BodyExt, Full};
    use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
    use kube::{Client, client::Body};
    use parking_lot::Mutex;
    use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
    use serde_json::{Value, json};
    use tempfile::TempDir;
    use tokio::time::Instant;

    use super::*;
    use crate::identity::{ClusterInfo, IdentityFiles, Trust};

    const START: Timestamp = Timestamp::constant(1_800_000_000, 0);
    /// The lifetime of the fake server's certificates.
    const LIFETIME: Duration = Duration::from_secs(4);

    /// A wall clock that follows tokio's, so that it can be paused. It holds the instant at which it read `START`.
    #[derive(Debug)]
    struct TokioClock(Instant);

    impl Clock for TokioClock {
        fn now(&self) -> Timestamp {
            START + self.0.elapsed()
        }

        fn jump(&self) -> Jump {
            Box::pin(std::future::pending())
        }
    }

    /// A fake API server that signs every CSR, after responding to the first `failures` with `failure_status`.
    struct Api {
        clock: SharedClock,
        issuer: Issuer<'static, KeyPair>,
        failures: AtomicUsize,
        failure_status: StatusCode,
        signed: Mutex<Vec<Value>>,
    }

    impl Api {
        async fn handle(&self, request: Request<Body>) -> (StatusCode, Value) {
            let (parts, body) = request.into_parts();
            let list = |items: Value| json!({"metadata": {"resourceVersion": "1"}, "items": items});
            if parts.uri.query().is_some_and(|query| query.contains("watch=")) {
                std::future::pending::<()>().await;
            }

            if parts.method == Method::POST {
                let body = body.collect().await.expect("a body").to_bytes();
                let mut csr: Value = serde_json::from_slice(&body).expect("JSON");
                if self.failures.load(Ordering::SeqCst) > 0 {
                    self.failures.fetch_sub(1, Ordering::SeqCst);
                    let code = self.failure_status.as_u16();
                    let status =
                        json!({"kind": "Status", "status": "Failure", "message": "no", "reason": "", "code": code});
                    return (self.failure_status, status);
                }

                let mut signed = self.signed.lock();
                csr["metadata"]["name"] = format!("r{}", signed.len()).into();
                let read: CertificateSigningRequest = serde_json::from_value(csr.clone()).expect("a request");
                let certificate = json!(k8s_openapi::ByteString(self.sign(&read.spec.request.0).into_bytes()));
                csr["status"] = json!({"certificate": certificate});
                signed.push(csr.clone());
                return (StatusCode::CREATED, csr);
            }

            let all = match parts.uri.path() {
                "/api/v1/nodes" => json!([{"metadata": {"name": "n"}, "status": {"addresses": [
                    {"type": "InternalIP", "address": "10.0.0.7"}, {"type": "Hostname", "address": "n"}]}}]),
                _ => Value::from_iter(self.signed.lock().last().cloned()),
            };
            (StatusCode::OK, list(all))
        }

        fn sign(&self, pem: &[u8]) -> String {
            let pem = std::str::from_utf8(pem).expect("PEM");
            let mut request = CertificateSigningRequestParams::from_pem(pem).expect("a request");
            let at = |moment: Timestamp| {
                let second = u64::try_from(moment.as_second()).expect("after 1970");
                rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(second)
            };
            request.params.not_before = at(self.clock.now());
            request.params.not_after = at(self.clock.now().checked_add(LIFETIME).expect("a valid time"));
            request.signed_by(&self.issuer).expect("signing succeeds").pem()
        }
    }

    fn identity(failures: usize, failure_status: StatusCode) -> (Arc<Identity>, Arc<Api>, TempDir) {
        let clock: SharedClock = Arc::new(TokioClock(Instant::now()));
        let key = KeyPair::generate().expect("a key");
        let ca = CertificateParams::default().self_signed(&key).expect("signing succeeds");
        let issuer = Issuer::new(CertificateParams::default(), key);
        let failures = failures.into();
        let signed = Mutex::default();
        let api = Arc::new(Api { clock: clock.clone(), issuer, failures, failure_status, signed });
        let server = api.clone();
        let client = Client::new(
            tower::service_fn(move |request: Request<Body>| {
                let api = server.clone();
                async move {
                    let (status, body) = api.handle(request).await;
                    let mut response = Response::new(Full::new(bytes::Bytes::from(body.to_string())));
                    *response.status_mut() = status;
                    Ok::<_, Infallible>(response)
                }
            }),
            "default",
        );

        let dir = tempfile::tempdir().expect("a temporary directory");
        let entropy = Arc::new(SeededEntropy::new(3));
        let servers = Arc::new(Servers::fixed(Vec::new()));
        let files = IdentityFiles { dir: dir.path().to_owned() };
        let trust = Trust::load(&files, &ca.pem()).expect("a valid CA");
        let pool = Pool::new(PoolConfig {
            servers: servers.clone(),
            cas: trust.cluster.clone(),
            certificate: Arc::default(),
            token: None,
            user_agent: pool::AGENT_USER_AGENT,
            first: None,
            connect_timeout: pool::AGENT_CONNECT_TIMEOUT,
            entropy: entropy.clone(),
        });

        let identity = Identity {
            node_name: "n".to_owned(),
            trust,
            renewed: tokio::sync::Notify::new(),
            pool,
            client,
            servers,
            client_certificate: Arc::default(),
            serving: Arc::default(),
            cluster_info: ClusterInfo {
                dns: [127, 0, 0, 1].into(),
                domain: "c".to_owned(),
                cidr: None,
                service_cidr: None,
                cidr_v6: None,
                service_cidr_v6: None,
                backend: None,
            },
            virtual_ip: tokio::sync::watch::Sender::default(),
            token: None,
            files,
            clock,
            entropy,
        };
        (Arc::new(identity), api, dir)
    }

    /// Waits until the persisted certificate differs from `before`.
    async fn next_certificate(before: Option<&CertifiedKeyPair>, path: &std::path::Path) -> CertifiedKeyPair {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(30) {
            tokio::time::sleep(Duration::from_millis(10)).await;
            match CertifiedKeyPair::read(path).expect("readable") {
                Some(key_pair) if before != Some(&key_pair) => return key_pair,
                _ => {}
            }
        }
        panic!("timed out waiting for a new certificate");
    }

    async fn assert_rotates(name: &str, is_serving: bool, wanted: &[&str]) {
        let (identity, _, dir) = identity(0, StatusCode::OK);
        let path = dir.path().join(name);
        let task = if is_serving {
            tokio::spawn(serving(identity.clone(), identity.client()))
        } else {
            tokio::spawn(client(identity))
        };
        let mut key_pair = next_certificate(None, &path).await;
        for _ in 0..2 {
            let before = Instant::now();
            let renewed = next_certificate(Some(&key_pair), &path).await;
            // Validity starts at a whole second, so up to a quarter of this lifetime has passed on arrival.
            let fraction = before.elapsed().div_duration_f64(LIFETIME);
            assert!((0.35..0.8).contains(&fraction), "renewed at {fraction} of its life");
            assert!(renewed.expiry() > key_pair.expiry());
            key_pair = renewed;
        }

        assert_eq!(key_pair.hosts().iter().map(String::as_str).collect::<Vec<_>>(), wanted);
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn certificates_are_rotated_repeatedly_at_two_thirds_of_their_lifetime() {
        tokio::join!(
            assert_rotates("kubelet-client.pem", false, &[]),
            assert_rotates("kubelet-server.pem", true, &["10.0.0.7", "n"])
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_renewal_is_retried() {
        let (identity, api, dir) = identity(1, StatusCode::INTERNAL_SERVER_ERROR);
        let task = tokio::spawn(client(identity.clone()));
        next_certificate(None, &dir.path().join("kubelet-client.pem")).await;
        assert_eq!(api.failures.load(Ordering::SeqCst), 0);
        task.abort();
    }

    #[tokio::test]
    async fn deleted_node_gets_an_error_that_suggests_a_token() {
        let (identity, _, _dir) = identity(1, StatusCode::UNAUTHORIZED);
        let error = identity.certificate().await.err().expect("an error").to_string();
        assert!(error.contains("no node \"n\"") && error.contains("--token-file"), "{error}");
        identity.certificate().await.expect("the second attempt succeeds");
    }

    #[tokio::test(start_paused = true)]
    async fn clock_step_is_noticed_before_the_node_becomes_unreachable() {
        let manual = Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH));
        let clock: SharedClock = manual.clone();
        let [due, now] = ["1970-09-01T00:00:00Z", "2026-12-01T00:00:00Z"].map(|text| text.parse().expect("a time"));
        let started = Instant::now();
        let set = async {
            tokio::time::sleep(Duration::from_secs(61)).await;
            manual.set(now);
        };
        tokio::join!(sleep_until_wall_time(&clock, due), set);
        let noticed = started.elapsed().as_secs();
        assert!((61..=71).contains(&noticed), "after {noticed} s");
    }
}
