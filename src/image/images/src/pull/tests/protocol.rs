//! Tag resolution, retries, token services, resumed downloads and mirrors.

use std::{fs, time::Instant};

use super::*;

const MANIFEST: &str = "/v2/app/manifests/v1";

struct Node {
    dir: tempfile::TempDir,
    store: Store,
}

impl Node {
    fn new() -> Self {
        let dir = dir();
        Self { store: store(dir.path()), dir }
    }

    fn configure(&self, text: &str) {
        fs::write(self.dir.path().join("registries.yaml"), text).expect("write succeeds");
    }

    async fn pull(&self, name: &str, credentials: Option<Credentials>) -> Result<ImageRecord, String> {
        let registries = Registries { file: Some(self.dir.path().join("registries.yaml")), ..Registries::default() };
        self.store.pull(name, credentials, &registries).await.map_err(|error| error.to_string())
    }

    async fn pull_app(&self, registry: &FakeRegistry) -> Result<ImageRecord, String> {
        self.pull(&format!("{}/app:v1", registry.host()), None).await
    }
}

fn manifest_requests(registry: &FakeRegistry) -> Vec<String> {
    registry.take_request_lines().into_iter().filter(|line| line.contains("/manifests/")).collect()
}

#[tokio::test]
async fn unchanged_tag_is_resolved_with_a_head_request_only() {
    let node = Node::new();
    let registry = wasm_registry(MODULE);
    let manifest = registry.get(MANIFEST);
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [{"digest": Digest::of(&manifest)}]});
    registry.put(format!("/v2/app/manifests/{}", Digest::of(&manifest)), OCI_MANIFEST, manifest.clone());
    registry.put(MANIFEST, OCI_INDEX, index.to_string().into_bytes());

    let first = node.pull_app(&registry).await.expect("pull succeeds");
    registry.take_requests();
    assert_eq!(node.pull_app(&registry).await, Ok(first.clone()));
    assert_eq!(registry.take_request_lines(), [format!("HEAD {MANIFEST}")]);

    registry.put(MANIFEST, OCI_MANIFEST, [&manifest[..], b"\n"].concat());
    assert_ne!(node.pull_app(&registry).await.expect("pull succeeds").id, first.id);
    assert_eq!(manifest_requests(&registry), [format!("HEAD {MANIFEST}"), format!("GET {MANIFEST}")]);

    registry.respond_next("/manifests/", 1, "405 Method Not Allowed", "", "");
    node.pull_app(&registry).await.expect("GET is the fallback");
}

#[tokio::test]
async fn base_image_download_is_retried_after_a_transient_response() {
    let registry = wasm_registry(MODULE);
    let image = crate::RemoteImage::new(&format!("{}/app:v1", registry.host()), &Registries::default());
    let image = image.expect("a valid reference");

    for fragment in ["/manifests/", "/blobs/"] {
        registry.respond_next(fragment, 1, "429 Too Many Requests", "", "");
        let downloaded =
            image.download(oci::platform::baseline, "amd64", dir().path()).await.expect("download succeeds");
        assert!(downloaded.blobs.contains_key(&Digest::of(MODULE)));
    }
}

#[tokio::test]
async fn stored_image_is_pulled_again_only_with_access_to_its_registry() {
    let node = Node::new();
    let private = wasm_registry(MODULE);
    let other = wasm_registry(MODULE);
    other.put(MANIFEST, OCI_MANIFEST, [&other.get(MANIFEST)[..], b"\n"].concat());
    let id = node.pull_app(&private).await.expect("pull succeeds").id;
    let other_id = node.pull_app(&other).await.expect("pull succeeds").id;

    other.respond_next("/manifests/", 1, "200 OK", &format!("docker-content-digest: {id}\r\n"), "");
    assert_eq!(node.pull_app(&other).await.expect("pull succeeds").id, other_id);

    private.require_authorization("Basic dXNlcjpzZWNyZXQ=");
    for name in [format!("{}/app:v1", private.host()), format!("{}/app@{id}", private.host())] {
        assert!(node.pull(&name, None).await.expect_err("must be denied").contains("access denied"));
    }
}

#[tokio::test]
async fn transient_errors_are_retried_after_the_requested_delay() {
    let node = Node::new();
    let registry = wasm_registry(MODULE);
    let start = Instant::now();
    registry.respond_next("/manifests/", 1, "429 Too Many Requests", "retry-after: 1\r\n", "");
    registry.respond_next("/blobs/", 1, "503 Service Unavailable", "", "");
    node.pull_app(&registry).await.expect("pull succeeds");
    // `Retry-After`, plus the initial backoff of 250 ms less the most that jitter takes off.
    assert!(start.elapsed() >= Duration::from_millis(1_000 + 187));
}

#[tokio::test]
async fn retries_are_limited_and_report_the_response() {
    let quota = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"pull limit"}]}"#;
    for (status, headers, body, requests, expected) in [
        ("429 X", "retry-after: 3600\r\n", quota, 1, "TOOMANYREQUESTS: pull limit (retry after 3600 s)"),
        ("502 X", "", "<html>", 5, "the registry responded with 502 Bad Gateway"),
        ("400 X", "", "bad", 1, "the registry responded with 400 Bad Request: bad"),
    ] {
        let node = Node::new();
        let registry = wasm_registry(MODULE);
        registry.respond_next("/manifests/", 9, status, headers, body);
        let error = node.pull_app(&registry).await.expect_err(status);
        assert!(error.ends_with(expected), "{error}");
        assert_eq!(manifest_requests(&registry).len(), requests, "{status}");
    }
}

/// Returns a registry that needs a token, and its token service.
fn with_token_service() -> (FakeRegistry, FakeRegistry) {
    let registry = wasm_registry(MODULE);
    let service = FakeRegistry::start();
    registry.require_token(&format!("http://{}/token", service.host()), "granted");
    service.put("/token", "application/json", br#"{"token":"granted"}"#.to_vec());
    (registry, service)
}

#[tokio::test]
async fn failure_of_the_token_service_names_it() {
    for (status, body, expected) in [
        ("404 X", "", "404 Not Found"),
        ("401 X", r#"{"details":"incorrect password"}"#, "401 Unauthorized: incorrect password"),
        ("200 OK", "<html>Log in to this Wi-Fi</html>", "the response is not a JSON object with a token"),
        ("200 OK", "{}", "the response has no token"),
    ] {
        let node = Node::new();
        let (registry, service) = with_token_service();
        service.respond_next("/token", 1, status, "", body);
        let error = node.pull_app(&registry).await.expect_err(status);
        assert!(
            error.ends_with(&format!("failed to get a token from http://{}/token: {expected}", service.host())),
            "{error}"
        );
    }

    let node = Node::new();
    let (registry, service) = with_token_service();
    service.stall_on(Some("/token"));
    let error = node.pull_app(&registry).await.expect_err("it never responds");
    assert!(error.contains("failed to get a token") && error.contains("timed out"), "{error}");
}

#[tokio::test]
async fn identity_token_is_exchanged_despite_a_transient_error() {
    let node = Node::new();
    let (registry, service) = with_token_service();
    service.respond_next("/token", 1, "503 Service Unavailable", "", "");
    let credentials = Some(Credentials::IdentityToken("a&b".to_owned()));
    node.pull(&format!("{}/app:v1", registry.host()), credentials).await.expect("pull succeeds");

    let form = "scope=repository%3Aapp%3Apull&grant_type=refresh_token&refresh_token=a%26b&client_id=coracle";
    assert_eq!(service.take_request_lines(), vec![format!("POST /token {form}"); 2]);
}

#[tokio::test]
async fn token_is_requested_for_the_scopes_of_the_challenge() {
    let (registry, service) = with_token_service();
    let challenge = format!("www-authenticate: Bearer realm=\"http://{}/token\",scope=\"a b\"\r\n", service.host());
    registry.respond_next("/manifests/", 1, "401 Unauthorized", &challenge, "");
    Node::new().pull_app(&registry).await.expect("pull succeeds");
    assert_eq!(service.take_request_lines(), ["GET /token?scope=a&scope=b&scope=repository%3Aapp%3Apull"]);
}

fn redirect(from: &FakeRegistry, fragment: &str, to: &FakeRegistry, path: &str) {
    from.respond_next(fragment, 1, "307 Temporary Redirect", &format!("location: http://{}{path}\r\n", to.host()), "");
}

#[tokio::test]
async fn challenge_of_a_redirect_target_is_answered_anonymously() {
    let registry = wasm_registry(MODULE);
    let (target, service) = with_token_service();
    redirect(&registry, "/manifests/", &target, MANIFEST);

    let credentials = Some(Credentials::IdentityToken("secret".to_owned()));
    Node::new().pull(&format!("{}/app:v1", registry.host()), credentials).await.expect("pull succeeds");
    assert_eq!(service.take_request_lines(), ["GET /token?scope=repository%3Aapp%3Apull"]);
}

#[tokio::test]
async fn redirect_target_receives_only_its_own_credentials() {
    let basic = Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() };
    let bearer = Credentials::Bearer("secret".to_owned());
    for (credentials, header) in [(bearer, "Bearer secret"), (basic, "Basic dXNlcjpzZWNyZXQ=")] {
        let node = Node::new();
        let registry = wasm_registry(MODULE);
        let target = wasm_registry(MODULE);
        target.require_authorization(header);
        let pull = async || {
            if matches!(credentials, Credentials::Basic { .. }) {
                let challenge = "www-authenticate: Basic realm=\"r\"\r\n";
                registry.respond_next("/manifests/", 1, "401 Unauthorized", challenge, "");
            }
            // The second redirect stays on its host, which must not bring the header back.
            redirect(&registry, "/manifests/", &target, "/moved");
            redirect(&target, "/moved", &target, MANIFEST);
            node.pull(&format!("{}/app:v1", registry.host()), Some(credentials.clone())).await
        };
        assert!(pull().await.expect_err(header).contains("access denied"));

        target.require_authorization("Basic b3duOnB3");
        node.configure(&format!("configs: {{'{}': {{auth: {{username: own, password: pw}}}}}}", target.host()));
        pull().await.expect("the target has credentials of its own");
    }
}

#[tokio::test]
async fn identity_token_does_not_follow_a_redirect_of_the_token_service() {
    let (registry, service) = with_token_service();
    let other = FakeRegistry::start();
    redirect(&service, "/token", &other, "/token");

    let credentials = Some(Credentials::IdentityToken("secret".to_owned()));
    Node::new().pull(&format!("{}/app:v1", registry.host()), credentials).await.expect_err("there is no token");
    assert_eq!(other.take_request_lines(), ["GET /token"]);
}

#[tokio::test]
async fn redirect_loop_is_an_error() {
    let registry = wasm_registry(MODULE);
    registry.respond_next("/manifests/", 99, "302 Found", "location: v1\r\n", "");
    let error = Node::new().pull_app(&registry).await.expect_err("it never ends");
    assert!(error.ends_with("stopped after 10 redirects"), "{error}");
}

#[tokio::test]
async fn wasm_download_is_resumed_within_a_pull_and_by_the_next() {
    let path = format!("/v2/app/blobs/{}", Digest::of(MODULE));
    let requests = |registry: &FakeRegistry| -> Vec<String> {
        let lines = registry.take_request_lines();
        lines.iter().filter_map(|line| Some(line.split_once(&path)?.1.trim().to_owned())).collect()
    };

    for ignores_ranges in [false, true] {
        let node = Node::new();
        let registry = wasm_registry(MODULE);
        registry.truncate_blobs_after(3);
        registry.stall_on(Some("bytes=6-"));
        node.pull_app(&registry).await.expect_err("the third request stalls");
        assert_eq!(requests(&registry), ["", "bytes=3-", "bytes=6-"]);

        registry.stall_on(None);
        if ignores_ranges {
            registry.ignore_ranges();
            registry.truncate_blobs_after(usize::MAX);
        }
        node.pull_app(&registry).await.expect("pull succeeds");
        assert_eq!(requests(&registry), ["bytes=6-"]);
        assert_eq!(fs::read_dir(node.store.root().join("tmp")).expect("a directory").count(), 0);
    }
}

#[tokio::test]
async fn mirrors_are_tried_in_order_with_their_own_credentials() {
    let node = Node::new();
    let registry = FakeRegistry::start();
    let empty = FakeRegistry::start();
    let corrupt = wasm_registry(b"corrupt");
    let mirror = wasm_registry(MODULE);
    mirror.require_authorization("Basic dXNlcjpzZWNyZXQ=");
    let [host, empty_host, corrupt_host, mirror_host] = [&registry, &empty, &corrupt, &mirror].map(FakeRegistry::host);
    let mirrors = format!(
        "mirrors: {{'{host}': {{endpoint: ['{empty_host}', '{corrupt_host}', 'http://{mirror_host}'], \
         rewrite: {{'^team/(.*)': '$1'}}}}}}\n"
    );
    let name = format!("{host}/team/app:v1");

    node.configure(&mirrors);
    let pull_secret = Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() };
    let error = node.pull(&name, Some(pull_secret)).await.expect_err("the mirror does not get the pull secret");
    for cause in
        [format!("{empty_host}: not found"), format!("{mirror_host}: pull access"), format!("{host}: not found")]
    {
        assert!(error.contains(&cause), "{error}");
    }
    assert_eq!(registry.take_requests(), ["/v2/team/app/manifests/v1"]);
    assert_eq!(empty.take_request_lines(), [format!("GET {MANIFEST}?ns={}", host.replace(':', "%3A"))]);

    node.configure(&format!("{mirrors}configs: {{'{mirror_host}': {{auth: {{username: user, password: secret}}}}}}"));
    let record = node.pull(&name, None).await.expect("the changed file applies");
    assert_eq!((Vec::from_iter(record.tags), registry.take_requests()), (vec![name.clone()], Vec::new()));

    node.configure("mirrors: text");
    let error = node.pull(&name, None).await.expect_err("the file is invalid");
    assert!(error.contains("registries.yaml") && registry.take_requests().is_empty(), "{error}");
}
