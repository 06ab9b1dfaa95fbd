//! The hosts that the local CA certifies, and the life cycle of the CA.

use k8s_openapi::api::core::v1::Secret;

use super::{acme::ports, *};
use crate::local_ca::{Leaf, LocalCa};

const SECRET: &str = "kube-system/coracle-local-ca";
const EXPORT: &str = "kube-public/coracle-local-ca";
/// 2027-01-01.
const NOW: i64 = 1_798_761_600;
const DAY: i64 = 24 * 3600;

impl Cluster {
    /// Reconciles as a new leader that finds no virtual hosts.
    pub fn reconcile_with_local_ca(&mut self) -> Translation {
        self.reconcile_on_day(&mut LocalCa::default(), &Store::default(), 0)
    }

    /// The first round creates the CA, and the second one uses it.
    fn reconcile_on_day(&mut self, local_ca: &mut LocalCa, published: &Store<Secret>, day: i64) -> Translation {
        for _ in 0..2 {
            let mut translation = self.reconcile();
            let now = Timestamp::from_second(NOW + day * DAY).unwrap();
            local_ca.reconcile(&self.snapshot(), published, &mut translation, now);
            translation.writes.into_iter().for_each(|write| self.apply(write));
            self.local_ca = local_ca.state.clone();
        }
        self.reconcile()
    }

    fn exported(&mut self, key: &str) -> Option<String> {
        self.get("ConfigMap", EXPORT)["data"][key].as_str().map(str::to_owned)
    }
}

/// `a/web` lists `x.test` in `spec.tls`, without a Secret.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("x.test", "/", "one")])["spec"]["tls"] = yaml("[{hosts: [x.test]}]");
    cluster
}

fn leaf(output: &Translation, host: &str) -> Option<Leaf> {
    Leaf::of(output.virtual_host(443, host)?.certificates.first()?)
}

fn published(output: &Translation) -> Store<Secret> {
    let secrets = output.virtual_hosts.iter().map(|it| ingress_config::secret::encode(it).unwrap());
    Arc::new(secrets.map(|it| (ObjectKey::of(&it.metadata), Arc::new(it))).collect())
}

#[test]
fn tls_hosts_and_apps_get_a_certificate_and_other_hosts_do_not() {
    let mut cluster = cluster();
    cluster.ingress("a/app", &[("app.test", "/", "two")])["metadata"]["labels"]["coracle.dev/app"] = "app".into();
    cluster.ingress("a/wild", &[("*.w.test", "/", "two")])["spec"]["tls"] = yaml("[{}]");
    cluster.ingress("a/plain", &[("plain.test", "/", "two")]);
    cluster.gateway("b/gw", "[{name: https, port: 443, protocol: HTTPS, hostname: gw.test}]");

    let output = cluster.reconcile_with_local_ca();

    for (host, name) in
        [("x.test", "x.test"), ("app.test", "app.test"), ("a.w.test", "*.w.test"), ("gw.test", "gw.test")]
    {
        assert_eq!(Vec::from_iter(leaf(&output, host).unwrap().names), [name]);
    }
    assert_eq!(leaf(&output, "plain.test"), None);
    assert_eq!(output.get("https://x.test/"), "a/one");
    assert_eq!(output.events(), NONE);
}

#[test]
fn default_host_is_certified_for_the_addresses() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("", "/", "one")])["spec"]["tls"] = yaml("[{}]");

    let names = leaf(&cluster.reconcile_with_local_ca(), "10.0.0.1").unwrap().names;

    assert_eq!(Vec::from_iter(names), ["10.0.0.1", "10.0.0.200"]);
}

#[test]
fn tls_host_redirects_before_and_after_a_secret_replaces_the_local_certificate() {
    let mut cluster = Cluster::new();
    cluster.annotated("a/web", ("x.test", "/", "one"), "ssl-redirect: true")["spec"]["tls"] =
        yaml("[{secretName: tls}]");

    let output = cluster.reconcile_with_local_ca();
    assert!(leaf(&output, "x.test").is_some() && output.route_of(80, "x.test", "/").requires_https);
    assert!(!cluster.objects.contains_key(&("Secret".to_owned(), key("a/tls"))));

    cluster.secret("a/tls", 0);
    let output = cluster.reconcile_with_local_ca();
    assert_eq!(output.certificates("x.test"), [0]);
    assert!(output.route_of(80, "x.test", "/").requires_https);
    assert_eq!(*cluster.local_ca, crate::local_ca::State::default());
}

#[test]
fn client_certificates_are_still_required() {
    let mut cluster = Cluster::new();
    cluster.opaque_secret("a/ca", &[("ca.crt", &KEY_PAIRS[1].0)]);
    cluster.annotated("a/web", ("x.test", "/", "one"), "auth-tls-secret: a/ca")["spec"]["tls"] = yaml("[{}]");

    let output = cluster.reconcile_with_local_ca();

    assert!(output.virtual_host(443, "x.test").unwrap().client_validation.is_some());
    assert!(output.route_of(80, "x.test", "/").backends.is_empty());
}

#[test]
fn status_marks_the_local_certificate_once_port_443_is_bound() {
    let mut cluster = cluster();
    assert_eq!(ports(&mut cluster), ["80 ok", "443 coracle.dev/CertificatePending"]);

    cluster.reconcile_with_local_ca();
    for (https, expected) in [
        ("", "443 coracle.dev/CertificatePending"),
        ("443: {hostPort: 443, error: taken}", "443 coracle.dev/CertificateFailed"),
        ("443: {hostPort: 8443}", "8443 coracle.dev/LocalCertificate"),
    ] {
        cluster.node("n1", "10.0.0.1", &format!("{{80: {{hostPort: 80}}, {https}}}"));
        assert_eq!(ports(&mut cluster), ["80 ok", expected]);
    }
}

#[test]
fn ca_is_created_only_when_it_is_requested() {
    let mut cluster = Cluster::new();
    let mut local_ca = LocalCa::default();
    let mut output = cluster.reconcile_on_day(&mut local_ca, &Store::default(), 0);
    local_ca.add_references(&cluster.snapshot(), &mut output);
    assert_eq!(output.referenced, Referenced::default());
    assert!(cluster.objects.keys().all(|(kind, _)| kind != "Secret"));

    cluster.add("Namespace", "kube-public", "{}")["metadata"]["labels"] = json!({"coracle.dev/local-ca": "requested"});
    cluster.reconcile_on_day(&mut local_ca, &Store::default(), 0);

    let exported = cluster.exported("ca.crt").unwrap();
    assert!(exported.starts_with("-----BEGIN CERTIFICATE-----") && !exported.contains("PRIVATE KEY"));
}

#[test]
fn new_leader_keeps_a_certificate_unless_it_is_old_or_not_valid_yet() {
    let mut cluster = cluster();
    let first = cluster.reconcile_with_local_ca();

    // The third day is in 1972.
    for (day, is_kept) in [(-29, true), (230, true), (-20_000, true), (240, false), (-31, false), (500, false)] {
        let output = cluster.reconcile_on_day(&mut LocalCa::default(), &published(&first), day);

        assert_eq!(leaf(&output, "x.test").unwrap() == leaf(&first, "x.test").unwrap(), is_kept, "day {day}");
    }
}

#[test]
fn timer_is_set_for_the_renewal() {
    let mut cluster = cluster();
    let mut local_ca = LocalCa::default();
    let first = leaf(&cluster.reconcile_on_day(&mut local_ca, &Store::default(), 0), "x.test").unwrap();

    let next_check = local_ca.state.next_check(Timestamp::from_second(NOW).unwrap()).unwrap();
    let day = (next_check.as_second() - NOW) / DAY + 1;
    let renewed = leaf(&cluster.reconcile_on_day(&mut local_ca, &Store::default(), day), "x.test").unwrap();

    assert!(first.not_after.duration_since(next_check).as_hours() > 100 * 24);
    assert!(renewed.not_after > first.not_after && renewed.issuer == first.issuer);
}

#[test]
fn damaged_ca_is_reported_and_replaced_only_after_its_deletion() {
    let mut cluster = cluster();
    let first = cluster.reconcile_with_local_ca();
    cluster.get("Secret", SECRET)["data"]["ca.key"] = json!(ByteString(KEY_PAIRS[0].1.clone().into()));
    let damaged = cluster.get("Secret", SECRET).clone();

    let output = cluster.reconcile_on_day(&mut LocalCa::default(), &published(&first), 300);
    assert_eq!(*cluster.get("Secret", SECRET), damaged);
    assert_eq!(leaf(&output, "x.test"), leaf(&first, "x.test"));
    assert!(output.events()[0].contains("has no valid CA certificate and key"), "{:?}", output.events());
    assert_eq!(cluster.exported("ca.crt"), None);

    cluster.remove("Secret", SECRET);
    let output = cluster.reconcile_on_day(&mut LocalCa::default(), &published(&first), 0);
    assert_ne!(leaf(&output, "x.test").unwrap().issuer, leaf(&first, "x.test").unwrap().issuer);
    assert_eq!(cluster.exported("problem"), None);
}

#[test]
fn changed_domains_keep_the_ca_and_both_limits_apply() {
    let mut cluster = Cluster::new();
    let hosts = ["a.x.test", "b.x.test", "y.test"];
    cluster.ingress("a/web", &hosts.map(|host| (host, "/", "one")))["spec"]["tls"] = yaml("[{}]");
    cluster.settings.local_ca_domains = vec!["x.test".to_owned()];
    let first = cluster.reconcile_with_local_ca();
    let ca = cluster.exported("ca.crt");
    assert_eq!(hosts.map(|host| leaf(&first, host).is_some()), [true, true, false]);
    assert_eq!(cluster.exported("problem"), None);

    cluster.settings.local_ca_domains = vec!["a.x.test".to_owned(), "y.test".to_owned()];
    let output = cluster.reconcile_on_day(&mut LocalCa::default(), &published(&first), 0);

    assert_eq!(hosts.map(|host| leaf(&output, host).is_some()), [true, false, false]);
    assert_eq!(output.events().len(), 2);
    assert_eq!(cluster.exported("ca.crt"), ca);
    assert!(cluster.exported("problem").unwrap().contains("is valid for x.test, which differs"));
}
