//! JWT issuers, and authentication and authorization webhooks.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::{Value, json};

use super::https::{HttpsServer, Response};
use crate::cluster::{Cluster, coracle};

/// The year 2100.
const FAR_FUTURE: i64 = 4_102_444_800;

struct SigningKey(&'static str, EcdsaKeyPair);

impl SigningKey {
    fn generate(id: &'static str) -> Self {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("generate key");
        Self(id, EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).expect("valid key"))
    }

    fn jwks(&self) -> Value {
        let (x, y) = self.1.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": self.0, "x": x, "y": y}]})
    }

    fn sign(&self, claims: &Value) -> String {
        let parts = [&json!({"alg": "ES256", "kid": self.0}), claims];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = self.1.sign(&SystemRandom::new(), message.as_bytes()).expect("sign token");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

/// Writes a JSON file and returns its path.
fn write(dir: &Path, name: &str, content: &Value) -> String {
    let path = dir.join(name);
    fs::write(&path, content.to_string()).expect("write file");
    path.to_str().expect("valid string").to_owned()
}

fn write_kubeconfig(dir: &Path, name: &str, webhook: &HttpsServer) -> String {
    let cluster = json!({"server": webhook.url(), "certificate-authority-data": webhook.ca_bundle()});
    let kubeconfig = json!({
        "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": {"token": "apiserver"}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}], "current-context": "x",
    });
    write(dir, name, &kubeconfig)
}

/// Runs kubectl with only a bearer token. Returns stdout, or stderr as the error.
fn kubectl_as(cluster: &Cluster, token: &str, arguments: &str) -> Result<String, String> {
    let token = format!("--token={token}");
    let arguments: Vec<_> = ["--user=bearer", &token].into_iter().chain(arguments.split(' ')).collect();
    let output = cluster.try_kubectl(&arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Returns the user that `token` authenticates as, or null after a 401.
fn whoami(cluster: &Cluster, token: &str) -> Value {
    match kubectl_as(cluster, token, "auth whoami -o=json") {
        Ok(json) => serde_json::from_str::<Value>(&json).expect("valid JSON")["status"]["userInfo"].take(),
        Err(error) if error.contains("Unauthorized") => Value::Null,
        Err(error) => panic!("{error}{}", cluster.last_logs()),
    }
}

fn start_cluster(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::up_with(arguments);
    cluster.kubectl(&["config", "set-credentials", "bearer"]);
    cluster
}

/// Creates a review with `kubectl create`, and returns its status.
fn review(cluster: &Cluster, api_version: &str, kind: &str, spec: Value) -> Value {
    let review = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string();
    let created = cluster.kubectl_with(&["create", "-f", "-", "-o=json", "--validate=false"], &review);
    serde_json::from_str::<Value>(&created).expect("valid JSON")["status"].take()
}

#[test]
fn jwt_issuer_authenticates_and_configured_webhook_authorizes() {
    // The issuer fails until it has keys.
    let keys = Arc::new(Mutex::new(None));
    let served = keys.clone();
    let issuer = HttpsServer::start(move |request| {
        let url = format!("https://{}", request.headers["host"]);
        match (request.path.as_str(), &*served.lock().expect("lock keys")) {
            ("/keys", Some(keys)) => Response::json(keys),
            ("/.well-known/openid-configuration", Some(_)) => {
                Response::json(&json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
            }
            _ => Response::error(503),
        }
    });
    let guard = HttpsServer::start(|request| match request.body["spec"]["resourceAttributes"]["name"].as_str() {
        Some("guarded") => Response::json(&json!({"status": {"denied": true, "reason": "ask the guard"}})),
        Some("broken") => Response::ok("not JSON"),
        _ => Response::json(&json!({"status": {"allowed": false}})),
    });

    let dir = tempfile::tempdir().expect("create directory");
    let authentication = write(dir.path(), "authentication", &authentication_config(&issuer));
    let authorization = authorization_config(&write_kubeconfig(dir.path(), "guard", &guard));
    let authorization = write(dir.path(), "authorization", &authorization);
    let cluster =
        start_cluster(&["--authentication-config", &authentication, "--authorization-config", &authorization]);

    let token = check_tokens(&cluster, &issuer, |jwks| *keys.lock().expect("lock keys") = jwks);
    check_anonymous(&cluster);
    check_guard(&cluster, &token);
    check_distributed_groups(&cluster, &issuer, dir.path(), |jwks| *keys.lock().expect("lock keys") = jwks);
}

fn authentication_config(issuer: &HttpsServer) -> Value {
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]},
        "jwt": [{
            "issuer": {"url": issuer.url(), "audiences": ["coracle"], "certificateAuthority": issuer.certificate},
            "claimValidationRules": [{"claim": "hd", "requiredValue": "example.test"}, {"expression": "claims.level >= 2"}],
            "claimMappings": {
                "username": {"claim": "sub", "prefix": "oidc:"},
                "groups": {"expression": "claims.roles.split(',')"},
                "uid": {"claim": "sub"},
                "extra": [{"key": "example.test/team", "valueExpression": "claims.?team.orValue('none')"}],
            },
            "userValidationRules": [{"expression": "user.groups.all(group, !group.startsWith('system:'))"}],
        }],
    })
}

fn authorization_config(kubeconfig: &str) -> Value {
    let condition = "has(request.resourceAttributes) && request.resourceAttributes.resource == 'configmaps'";
    let webhook = json!({
        "timeout": "30s", "subjectAccessReviewVersion": "v1", "matchConditionSubjectAccessReviewVersion": "v1",
        "failurePolicy": "Deny", "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig},
        "matchConditions": [{"expression": condition}, {"expression": "'dev' in request.groups"}],
    });
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [
            {"type": "Webhook", "name": "guard", "webhook": webhook},
            {"type": "Node", "name": "node"},
            {"type": "RBAC", "name": "rbac"},
        ],
    })
}

/// Returns a token that is valid afterwards. `publish` sets the issuer's keys, or makes it fail.
fn check_tokens(cluster: &Cluster, issuer: &HttpsServer, publish: impl Fn(Option<Value>)) -> String {
    let claims = json!({
        "iss": issuer.url(), "aud": "coracle", "exp": FAR_FUTURE, "sub": "jane", "hd": "example.test", "level": 2,
        "roles": "dev,ops",
    });
    let with = |name: &str, value: Value| {
        let mut changed = claims.clone();
        changed[name] = value;
        changed
    };
    let wait_for_user =
        |token: &str| cluster.poll(|| Some(whoami(cluster, token)).filter(Value::is_object).ok_or("401".to_owned()));

    let first = SigningKey::generate("first");
    let second = SigningKey::generate("second");
    let token = first.sign(&claims);
    assert_eq!(whoami(cluster, &token), Value::Null, "the issuer is down");
    publish(Some(first.jwks()));
    let expected = json!({
        "username": "oidc:jane", "uid": "jane", "groups": ["dev", "ops", "system:authenticated"],
        "extra": {"example.test/team": ["none"]},
    });
    assert_eq!(wait_for_user(&token), expected);

    for (name, value) in [
        ("iss", json!("https://other.test")),
        ("aud", json!("other")),
        ("exp", json!(1)),
        ("hd", json!("other.test")),
        ("level", json!(1)),
        ("roles", json!("system:masters")),
    ] {
        assert_eq!(whoami(cluster, &first.sign(&with(name, value))), Value::Null, "{name}");
    }
    assert_eq!(whoami(cluster, &SigningKey::generate("first").sign(&claims)), Value::Null, "another key");

    let token_review = |spec| review(cluster, "authentication.k8s.io/v1", "TokenReview", spec);
    assert_eq!(token_review(json!({"token": token}))["user"], expected);
    assert_ne!(token_review(json!({"token": token, "audiences": ["vault"]}))["authenticated"], true);

    // The issuer replaces its key, and then fails.
    publish(Some(second.jwks()));
    wait_for_user(&second.sign(&claims));
    assert_eq!(whoami(cluster, &first.sign(&with("team", json!("a")))), Value::Null, "a withdrawn key");
    publish(None);
    let token = second.sign(&with("team", json!("b")));
    assert_eq!(whoami(cluster, &token)["extra"]["example.test/team"], json!(["b"]));
    token
}

/// Changes the configuration of the running server to a groups claim, which another issuer then supplies.
fn check_distributed_groups(cluster: &Cluster, issuer: &HttpsServer, dir: &Path, publish: impl Fn(Option<Value>)) {
    let source_key = SigningKey::generate("source");
    let forged_key = SigningKey::generate("source");
    let source = HttpsServer::start(move |request| {
        let url = format!("https://{}", request.headers["host"]);
        let claims = json!({"iss": url, "aud": "coracle", "exp": FAR_FUTURE, "groups": ["remote"]});
        match (request.path.as_str(), request.headers.get("authorization").map(String::as_str)) {
            ("/keys", None) => Response::json(&source_key.jwks()),
            ("/groups", Some("Bearer valid")) => Response::ok(source_key.sign(&claims)),
            ("/groups", Some("Bearer forged")) => Response::ok(forged_key.sign(&claims)),
            ("/groups", _) => Response::error(401),
            _ => Response::json(&json!({"issuer": url, "jwks_uri": format!("{url}/keys")})),
        }
    });

    let key = SigningKey::generate("third");
    publish(Some(key.jwks()));
    let mut config = authentication_config(issuer);
    config["jwt"][0]["issuer"]["certificateAuthority"] = format!("{}{}", issuer.certificate, source.certificate).into();
    config["jwt"][0]["claimMappings"]["groups"] = json!({"claim": "groups", "prefix": ""});
    write(dir, "authentication", &config);

    let groups = |access_token: &str| {
        let endpoint = json!({"endpoint": format!("{}/groups", source.url()), "access_token": access_token});
        let claims = json!({
            "iss": issuer.url(), "aud": "coracle", "exp": FAR_FUTURE, "sub": "jane", "hd": "example.test", "level": 2,
            "_claim_names": {"groups": "a"}, "_claim_sources": {"a": endpoint},
        });
        whoami(cluster, &key.sign(&claims)).get("groups").cloned()
    };
    let resolved = cluster.poll(|| groups("valid").ok_or("401".to_owned()));
    assert_eq!(resolved, json!(["remote", "system:authenticated"]));
    assert_eq!(["forged", "unknown"].map(groups), [None, None]);
}

fn check_anonymous(cluster: &Cluster) {
    for (path, expected) in [("/livez", "200"), ("/version", "401")] {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "--cacert"]);
        let output = curl.arg(cluster.data().join("server/pki/ca.crt")).arg(cluster.url() + path).output();
        assert_eq!(String::from_utf8_lossy(&output.expect("run curl").stdout), expected, "{path}");
    }
}

fn check_guard(cluster: &Cluster, token: &str) {
    cluster.kubectl(&["create", "clusterrolebinding", "dev", "--clusterrole=cluster-admin", "--group=dev"]);
    for (object, expected) in [
        ("configmap/other", "NotFound"),
        ("configmap/guarded", "ask the guard"),
        ("configmap/broken", "authorization webhook \"guard\" failed"),
        ("secret/guarded", "NotFound"),
    ] {
        let error = kubectl_as(cluster, token, &format!("get {object}")).expect_err("the object does not exist");
        assert!(error.contains(expected), "{object}: {error}");
    }

    let attributes = json!({"verb": "get", "resource": "configmaps", "name": "guarded"});
    let spec = json!({"groups": ["dev"], "resourceAttributes": attributes});
    let status = review(cluster, "authorization.k8s.io/v1", "SubjectAccessReview", spec);
    assert_eq!(status, json!({"allowed": false, "denied": true, "reason": "ask the guard"}));
}

#[test]
fn webhooks_from_flags_authenticate_and_authorize() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = received.clone();
    let webhook = HttpsServer::start(move |request| {
        if request.headers.get("authorization").is_none_or(|value| value != "Bearer apiserver") {
            return Response::error(401);
        }
        log.lock().expect("lock log").push(request.body.clone());

        let spec = &request.body["spec"];
        let resource = &request.body["spec"]["resourceAttributes"];
        let status = if request.body["kind"] == "TokenReview" {
            json!({"authenticated": spec["token"] == "opaque", "user": {"username": "joe", "groups": ["dev"]}})
        } else {
            let verbs = ["list", "impersonate", "create", "escalate"];
            json!({"allowed": spec["user"] == "joe" && verbs.iter().any(|verb| resource["verb"] == *verb)})
        };
        Response::json(&json!({"status": status}))
    });

    let dir = tempfile::tempdir().expect("create directory");
    let kubeconfig = write_kubeconfig(dir.path(), "webhook", &webhook);
    let cluster = start_cluster(&[
        &format!("--authentication-token-webhook-config-file={kubeconfig}"),
        "--authentication-token-webhook-version=v1",
        "--authentication-token-webhook-cache-ttl=1h",
        "--authorization-mode=Node,RBAC,Webhook",
        &format!("--authorization-webhook-config-file={kubeconfig}"),
    ]);

    assert_eq!(whoami(&cluster, "opaque"), json!({"username": "joe", "groups": ["dev", "system:authenticated"]}));
    assert_eq!(whoami(&cluster, "unknown"), Value::Null);
    let for_vault = cluster.kubectl(&["create", "token", "default", "--audience=vault"]);
    assert_eq!(whoami(&cluster, for_vault.trim()), Value::Null);

    let joe = |arguments| kubectl_as(&cluster, "opaque", arguments);
    for _ in 0..2 {
        joe("get pods -l app=a").expect("the webhook allows lists");
    }
    assert!(joe("delete pod a").expect_err("no authorizer allows it").contains("Forbidden"));
    assert_eq!(joe("--as=ann --as-group=g auth whoami -o=jsonpath={..username}").as_deref(), Ok("ann"));
    joe("create role r --verb=get --resource=secrets").expect("the webhook allows escalation");

    let received = received.lock().expect("lock log");
    let tokens: Vec<_> = received.iter().filter_map(|review| review["spec"]["token"].as_str()).collect();
    assert_eq!(tokens, ["opaque", "unknown"], "responses are cached, and the cluster's own tokens stay in it");
    let lists: Vec<_> =
        received.iter().filter(|review| review["spec"]["resourceAttributes"]["verb"] == "list").collect();
    let selector = json!({"requirements": [{"key": "app", "operator": "In", "values": ["a"]}]});
    let expected = json!({
        "apiVersion": "authorization.k8s.io/v1beta1", "kind": "SubjectAccessReview", "metadata": {},
        "spec": {"user": "joe", "group": ["dev", "system:authenticated"], "resourceAttributes": {
            "verb": "list", "version": "v1", "resource": "pods", "namespace": "default", "labelSelector": selector,
        }},
    });
    assert_eq!(lists.iter().filter(|review| review["spec"]["user"] == "joe").collect::<Vec<_>>(), [&&expected]);
}

#[test]
fn unsupported_field_stops_the_server_before_it_creates_state() {
    let dir = tempfile::tempdir().expect("create directory");
    let mut config = authentication_config(&HttpsServer::start(|_| Response::error(404)));
    config["jwt"][0]["issuer"]["egressSelectorType"] = "cluster".into();
    let path = write(dir.path(), "authentication", &config);
    let data = dir.path().join("data");

    let mut server = coracle();
    server.args(["server", "--listen", "127.0.0.1:0", "--authentication-config", &path, "--data-dir"]).arg(&data);
    let output = server.output().expect("run command");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("egressSelectorType") && stderr.contains(&path), "{stderr}");
    assert!(!data.exists());
}
