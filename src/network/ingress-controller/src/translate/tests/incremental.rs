//! The incremental translation, compared with one of all objects.

use k8s_openapi::api::core::v1::Secret;
use proptest::{collection::vec, option, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    AcmeSettings,
    acme::{Record, State},
    incremental::Translator,
    local_ca::LocalCa,
    snapshot::in_namespace,
    writes,
};

const NAMESPACES: &[&str] = &["a", "b"];
const SERVICES: &[&str] = &["one", "two", "three", "four"];
const EXACT_HOSTS: &[&str] =
    &["p.test", "www.p.test", "q.test", "r.test", "s.test", "t.test", "u.x.test", "v.x.test", "w.x.test", "other"];
const WILDCARDS: &[&str] = &["", "*.test", "*.x.test"];
const PATHS: &[&str] = &["/", "/admin", "/a.*", "/.well-known/acme-challenge/t0ken"];
/// In each, `HOST` stands for a second host.
const ANNOTATIONS: &[&str] = &[
    "whitelist-source-range: 10.0.0.0/8",
    "server-alias: 'HOST'",
    "from-to-www-redirect: true",
    "from-to-www-redirect: true, auth-type: basic, auth-secret: first",
    "auth-url: 'http://HOST/admin'",
    "auth-url: 'http://four/check'",
    "auth-tls-secret: second, auth-tls-verify-client: 'on'",
    "canary: true, canary-weight: 10",
    "use-regex: true",
    "ssl-passthrough: true",
];
/// Merge patches of an Ingress, with `HOST` as above.
const PATCHES: &[&str] = &[
    "{spec: {tls: [{secretName: first}]}}",
    "{spec: {tls: [{secretName: second, hosts: ['HOST']}]}}",
    "{spec: {tls: [{}]}}",
    "{spec: {ingressClassName: missing}}",
    "{metadata: {annotations: {kubernetes.io/ingress.class: traefik-external}}}",
    "{metadata: {annotations: {coracle.dev/share-hosts-with: '*'}}}",
    "{metadata: {annotations: {coracle.dev/acme-solver-namespaces: '*'}}}",
    "{metadata: {labels: {acme.cert-manager.io/http01-solver: 'true'}}}",
    "{metadata: {labels: {coracle.dev/app: app}}}",
];
const DEFAULT_BACKEND: &str = "{spec: {defaultBackend: {service: {name: two, port: {number: 80}}}}}";
const LISTENERS: &[&str] = &[
    "[{name: web, port: 80, protocol: HTTP}]",
    "[{name: web, port: 80, protocol: HTTP, hostname: 'HOST', allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: a}}}}}]",
    "[{name: tls, port: 443, protocol: HTTPS, hostname: 'HOST'}]",
    "[{name: tcp, port: 443, protocol: TCP}]",
];
/// 2027-01-01.
const NOW: i64 = 1_798_761_600;

/// A controller with a [`Translator`]. Each of its reconciles is checked against a translation of all objects.
struct Harness {
    cluster: Cluster,
    translator: Translator,
    local_ca: LocalCa,
    records: BTreeMap<ObjectKey, Record>,
    /// The last translation of all objects.
    expected: Translation,
    /// The warnings that the translator has reported so far.
    reported: BTreeSet<Warning>,
}

impl Harness {
    fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            translator: Translator::new(ClaimOrder::default()),
            local_ca: LocalCa::default(),
            records: BTreeMap::new(),
            expected: Translation::default(),
            reported: BTreeSet::new(),
        }
    }

    fn published(&self) -> Store<Secret> {
        let secrets = self.cluster.store(Some::<Secret>);
        let published = in_namespace(&secrets, ingress_config::secret::NAMESPACE);
        Arc::new(published.map(|secret| (ObjectKey::of(&secret.metadata), Arc::new(secret.clone()))).collect())
    }

    /// Applies at most `successes` writes, and returns the hosts that were translated.
    fn reconcile(&mut self, successes: usize) -> BTreeSet<Host> {
        let now = self.cluster.tick();
        let snapshot = self.cluster.snapshot();
        let published = self.published();
        let stored_claims = self.cluster.store(crate::claim_order::select);

        let mut expected = translate(&snapshot, &self.expected.claim_order, true, now);
        let actual = self.translator.translate(&snapshot, &published, true, now);
        assert_requests_match(&actual, &expected);
        assert_eq!(
            crate::translate::acme::published_challenges(&snapshot, &actual, &published),
            crate::translate::acme::published_challenges(&snapshot, &expected, &published)
        );

        let hosts = actual.virtual_hosts.iter().map(|virtual_host| virtual_host.host.clone()).collect();
        let plan = self.translator.commit(actual, &published, &stored_claims);
        let (upserts, deletions) = writes::diff(&expected.virtual_hosts, &published);
        assert_eq!(describe(&plan.claim_writes), describe(&expected.claim_order.diff(&stored_claims)));
        assert_eq!(describe(&plan.virtual_host_upserts), describe(&upserts));
        assert_eq!(describe(&plan.virtual_host_deletions), describe(&deletions));
        assert_eq!(describe(&plan.other_writes), describe(&expected.writes));

        // A warning of the base may have been reported before its last interruption.
        let new_warnings: BTreeSet<_> = expected.warnings.difference(&self.expected.warnings).collect();
        assert!(plan.new_warnings.iter().all(|warning| new_warnings.contains(warning)), "{:?}", plan.new_warnings);
        self.reported.extend(plan.new_warnings);
        assert_eq!(expected.warnings.difference(&self.reported).next(), None);

        expected.writes.clear();
        self.local_ca.reconcile(&snapshot, &published, &mut expected, Timestamp::from_second(NOW).unwrap());
        self.cluster.local_ca = self.local_ca.state.clone();

        let batches = [plan.claim_writes, upserts, deletions, plan.other_writes, expected.writes.clone()];
        batches.into_iter().flatten().take(successes).for_each(|write| self.cluster.apply(write));
        self.expected = expected;
        hosts
    }

    fn settle(&mut self) {
        for _ in 0..4 {
            self.reconcile(usize::MAX);
        }
    }

    fn edit(&mut self, edit: &Edit) {
        let &Edit { kind, namespace, number, host, other_host, path, annotations, patch } = edit;
        let cluster = &mut self.cluster;
        let named = |name: &str| format!("{namespace}/{name}");
        let ingress = named(&format!("web-{number}"));
        let service = SERVICES[number % SERVICES.len()];
        let secret = named(["first", "second"][number % 2]);

        match kind {
            EditKind::Ingress => {
                let annotations = annotations.unwrap_or_default().replace("HOST", other_host);
                let object = cluster.annotated(&ingress, (host, path, service), &annotations);
                json_patch::merge(object, &yaml(&patch.unwrap_or("{}").replace("HOST", other_host)));
            }
            EditKind::TwoHosts => {
                cluster.ingress(&ingress, &[(host, path, service), (other_host, "/", "one")]);
            }
            EditKind::Service => {
                let selector = ["web", "web", "db", "db", "db", "traefik"][number];
                let port = if patch.is_some() { 80 } else { 81 };
                cluster.add(
                    "Service",
                    &named(service),
                    &format!("{{selector: {{app: {selector}}}, ports: [{{port: {port}}}]}}"),
                );
            }
            EditKind::Certificate => {
                cluster.secret(&secret, number % KEY_PAIRS.len());
            }
            EditKind::Credentials => {
                cluster.opaque_secret(&secret, &[("auth", "user:{PLAIN}secret"), ("ca.crt", &KEY_PAIRS[0].0)]);
            }
            EditKind::Pod => {
                let pod = cluster.add("Pod", &named("app"), "{containers: [{name: app}]}");
                pod["metadata"]["labels"] = json!({"app": (["web", "db"][number % 2])});
            }
            EditKind::NetworkPolicy => {
                cluster.add("NetworkPolicy", &named("deny"), "{podSelector: {}, policyTypes: [Ingress]}");
            }
            EditKind::NamespaceLabels => {
                cluster.get("Namespace", namespace)["metadata"]["labels"]["team"] = NAMESPACES[number % 2].into();
            }
            EditKind::Gateway => {
                let listeners = LISTENERS[number % LISTENERS.len()].replace("HOST", host);
                let gateway = cluster.gateway(&named("gw"), &listeners);
                if patch.is_some() && annotations.is_none() && path == "/" {
                    gateway["spec"]["addresses"] = yaml("[{value: 10.0.0.1}]");
                }
            }
            EditKind::Route => {
                let rule = json!({"backendRefs": [{"name": service, "port": 80}]});
                let hostnames = Vec::from_iter(Some(host).filter(|host| !host.is_empty()));
                let spec = json!({"parentRefs": [{"name": "gw"}], "hostnames": hostnames, "rules": [rule]});
                cluster.insert("HTTPRoute", key(&named("route")), json!({"spec": spec}));
            }
            EditKind::IngressRoute => {
                cluster.ingress_route(&named("route"), &format!("Host(`{host}`) && PathPrefix(`/admin`)"));
            }
            EditKind::AcmeRecord => {
                let update = [Record::with_challenge, Record::with_certificate, Record::with_rejection][number % 3];
                let record = update(Record::of(namespace, host));
                self.records.insert(ObjectKey::of(&record.secret.metadata), record);
                cluster.acme = State::of(self.records.values().cloned());
            }
            EditKind::Delete(kind) => {
                let is_deletable = |(other, key): &&(String, ObjectKey)| other == kind && key.name != "oldest";
                let keys: Vec<_> = cluster.objects.keys().filter(is_deletable).cloned().collect();
                if let Some(key) = keys.iter().cycle().nth(number + host.len()) {
                    cluster.objects.remove(key);
                }
            }
        }
    }
}

/// The watches of the base outlast their use until the next translation of all objects.
fn assert_requests_match(actual: &Translation, expected: &Translation) {
    assert_eq!(actual.certificate_requests, expected.certificate_requests);
    assert_eq!(actual.local_certificate_requests, expected.local_certificate_requests);
    assert_eq!(actual.referenced.secrets, expected.referenced.secrets);
    assert_eq!(actual.referenced.config_maps, expected.referenced.config_maps);
    assert!(actual.referenced.certificates.is_superset(&expected.referenced.certificates));
    assert!(actual.pod_selectors.is_superset(&expected.pod_selectors));
}

fn describe(writes: &[Write]) -> Vec<String> {
    let describe = |write: &Write| match &write.action {
        Action::Create(body) => format!("create {} {}: {body}", write.kind, write.key),
        Action::Replace(body) => format!("replace {} {}: {body}", write.kind, write.key),
        Action::PatchStatus(body) => format!("patch {} {}: {body}", write.kind, write.key),
        Action::Delete => format!("delete {} {}", write.kind, write.key),
    };
    writes.iter().map(describe).collect()
}

#[derive(Debug, Clone, Copy)]
enum EditKind {
    Ingress,
    TwoHosts,
    Service,
    Certificate,
    Credentials,
    Pod,
    NetworkPolicy,
    NamespaceLabels,
    Gateway,
    Route,
    IngressRoute,
    AcmeRecord,
    /// Deletes an object of this kind, which may be one that the controller has written.
    Delete(&'static str),
}

/// A change to the cluster. Each kind uses some of the fields.
#[derive(Debug, Clone)]
struct Edit {
    kind: EditKind,
    namespace: &'static str,
    /// Selects the object and its variant.
    number: usize,
    host: &'static str,
    other_host: &'static str,
    path: &'static str,
    annotations: Option<&'static str>,
    patch: Option<&'static str>,
}

/// Most edits are outside the base.
fn edit() -> impl Strategy<Value = Edit> {
    use EditKind::*;

    let kind = prop_oneof![
        8 => Just(Ingress),
        2 => Just(Delete("Ingress")),
        7 => select(&[TwoHosts, Service, Certificate, Credentials, Pod, AcmeRecord, Delete("Secret")][..]),
        2 => select(&[NetworkPolicy, NamespaceLabels, Gateway, Route, IngressRoute][..]),
        1 => select(&["Service", "ConfigMap", "Pod", "Gateway", "HTTPRoute"][..]).prop_map(Delete),
    ];
    let host = || prop_oneof![15 => select(EXACT_HOSTS), 1 => select(WILDCARDS)];
    let patch = option::of(prop_oneof![25 => select(PATCHES), 1 => Just(DEFAULT_BACKEND)]);

    (kind, select(NAMESPACES), 0..6_usize, host(), host(), select(PATHS), option::of(select(ANNOTATIONS)), patch)
        .prop_map(|(kind, namespace, number, host, other_host, path, annotations, patch)| Edit {
            kind,
            namespace,
            number,
            host,
            other_host,
            path,
            annotations,
            patch,
        })
}

fn settings() -> impl Strategy<Value = Settings> {
    any::<[bool; 4]>().prop_map(|[has_acme, has_default_certificate, has_traefik, https_redirect]| Settings {
        acme: has_acme.then(|| AcmeSettings { directory: String::new(), contact: None, ca_file: None }),
        acme_private_names: true,
        default_certificate: has_default_certificate.then(|| key("a/second")),
        class_aliases: Vec::from_iter(has_traefik.then(|| "traefik".to_owned())),
        https_redirect,
        ..Settings::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn incremental_translation_equals_one_from_scratch(
        settings in settings(),
        has_oldest in prop::bool::weighted(0.7),
        steps in vec((vec(edit(), 0..3), prop_oneof![4 => Just(usize::MAX), 1 => 0..3_usize]), 40),
    ) {
        let mut cluster = Cluster { settings, ..Cluster::new() };
        if has_oldest {
            cluster.ingress("a/oldest", &[("oldest.example", "/", "oldest")]);
        }

        let mut harness = Harness::new(cluster);
        for (edits, successes) in steps {
            edits.iter().for_each(|edit| harness.edit(edit));
            harness.reconcile(successes);
        }
        harness.settle();
    }
}

/// Has Ingresses for `0.test` to `9.test` with a Service and a Secret each, a catch-all Ingress and a Gateway.
fn settled_harness() -> Harness {
    let mut cluster = Cluster::new();
    cluster.ingress("a/catch-all", &[("", "/", "one")]);
    cluster.gateway("b/gw", "[{name: web, port: 8080, protocol: HTTP}]");
    cluster.add("NetworkPolicy", "a/deny", "{podSelector: {}, policyTypes: [Ingress]}");
    for number in 0..10 {
        let name = format!("app-{number}");
        cluster.add("Service", &format!("a/{name}"), &format!("{{selector: {{app: {name}}}, ports: [{{port: 80}}]}}"));
        let ingress = cluster.ingress(&format!("a/{name}"), &[(&format!("{number}.test"), "/", &name)]);
        ingress["spec"]["tls"] = json!([{"secretName": name}]);
    }

    let mut harness = Harness::new(cluster);
    harness.settle();
    harness
}

#[test]
fn change_translates_only_the_base_and_the_hosts_that_it_affects() {
    let edits: [fn(&mut Cluster); 6] = [
        |cluster| cluster.remove("Service", "a/app-3"),
        |cluster| cluster.get("Ingress", "a/app-3")["spec"]["tls"] = Value::Null,
        |cluster| cluster.secret("a/app-3", 0)["type"] = "kubernetes.io/tls".into(),
        |cluster| cluster.ingress("b/rival", &[("3.test", "/", "one")])["spec"]["tls"] = yaml("[{}]"),
        |cluster| cluster.add("Pod", "a/app", "{containers: []}")["metadata"]["labels"] = json!({"app": "app-3"}),
        |cluster| {
            let virtual_host = VirtualHost::new(80, ingress_config::Protocol::Http, Host::Exact("3.test".to_owned()));
            cluster.remove("Secret", &format!("coracle-system/{}", ingress_config::secret::name(&virtual_host)));
        },
    ];

    for (index, edit) in edits.into_iter().enumerate() {
        let mut harness = settled_harness();
        assert_eq!(harness.reconcile(usize::MAX), [Host::Any].into());

        edit(&mut harness.cluster);

        assert_eq!(harness.reconcile(usize::MAX), [Host::Exact("3.test".to_owned()), Host::Any].into(), "edit {index}");
    }
}

#[test]
fn translation_that_is_not_committed_releases_no_claim() {
    let mut harness = settled_harness();
    harness.cluster.ingress("b/rival", &[("3.test", "/", "one")]);
    harness.settle();

    let mut incomplete = harness.cluster.clone();
    incomplete.remove("Ingress", "a/app-3");
    let published = harness.published();
    harness.translator.translate(&incomplete.snapshot(), &published, true, Timestamp::UNIX_EPOCH);
    harness.settle();

    assert_eq!(harness.expected.get("http://3.test/"), "a/app-3");
}
