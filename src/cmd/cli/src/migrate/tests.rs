//! Tests of the whole check, on files.

use std::{fs, os::unix::fs::symlink};

use daemon::Role;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web}, \
    spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}";
const DEPLOYMENT: &str = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, \
    spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, \
    spec: {containers: [{name: web, image: web, ports: [{name: http, containerPort: 8080}]}]}}}}";
const NONE: [&str; 0] = [];

fn write(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("site")).unwrap();
    fs::write(dir.path().join("config.yaml"), "").unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

/// Checks `config.yaml` and the directory `site`.
async fn run(dir: &TempDir, controller: Option<Controller>) -> Report {
    let k3s = K3sConfig::load(Some(&dir.path().join("config.yaml"))).unwrap();
    let mut findings = Findings::default();
    let site = files::read(&[dir.path().join("site")], &mut findings).unwrap();
    check(&k3s, site, controller, findings).await.unwrap()
}

/// Checks objects beside the Service and Deployment `web`.
async fn run_on(objects: &[String], controller: Option<Controller>) -> Report {
    let text = format!("{SERVICE}\n---\n{DEPLOYMENT}\n---\n{}", objects.join("\n---\n"));
    run(&write(&[("site/all.yaml", &text)]), controller).await
}

/// Returns the findings of one severity as sorted `NAME REASON`.
fn reasons(findings: &Findings, severity: Severity) -> Vec<String> {
    let selected = findings.0.iter().filter(|finding| finding.severity == severity);
    let mut reasons: Vec<String> =
        selected.map(|finding| format!("{} {}", finding.subject.name, finding.reason)).collect();
    reasons.sort();
    reasons
}

fn object(api_version: &str, kind: &str, name: &str, spec: &str) -> String {
    format!("{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}")
}

fn ingress(name: &str, class: &str, service: &str, annotations: &str) -> String {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let host = format!("{name}.${{DOMAIN}}");
    let rule = json!({"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    let annotations: Value = yaml::from_str(annotations).unwrap();
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"ingressClassName": class, "rules": [rule], "tls": [{"hosts": [host], "secretName": "tls"}]},
    });
    ingress.to_string()
}

/// `fields` are those of its only route, besides the Service `web`.
fn ingress_route(name: &str, entry_point: &str, fields: &str) -> String {
    let spec = format!("{{entryPoints: [{entry_point}], routes: [{{services: [{{name: web, port: 80}}], {fields}}}]}}");
    object("traefik.io/v1alpha1", "IngressRoute", name, &spec)
}

fn gateway_with_route(class: &str) -> [String; 2] {
    let gateway = format!("{{gatewayClassName: {class}, listeners: [{{name: web, protocol: HTTP, port: 8000}}]}}");
    let route = format!("{{parentRefs: [{{name: {class}}}], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}");
    [("Gateway", gateway), ("HTTPRoute", route)]
        .map(|(kind, spec)| object("gateway.networking.k8s.io/v1", kind, class, &spec))
}

#[tokio::test]
async fn translated_configuration_is_accepted_by_every_role() {
    let main = "token: hunter2\ncluster-init: true\ntls-san: [a.example]\nnode-label: [a=1]\ndisable: traefik,servicelb\n\
        flannel-backend: wireguard-native\nhttps-listen-port: 7443\netcd-snapshot-schedule-cron: 0 */6 * * *\nselinux: false\n\
        kubelet-arg: [max-pods=250, '--system-reserved=cpu=1,memory=1Gi', pod-max-pids=-1, kube-reserved=pid=9]\n\
        kube-apiserver-arg: ['service-account-issuer=https://a.example', oidc-client-secret=hunter2]\n";
    let drop_in = "\u{feff}tls-san+: b.example\r\nnode-label: b=2\r\n";

    let report = run(&write(&[("config.yaml", main), ("config.yaml.d/10.yaml", drop_in)]), None).await;

    let expected = json!({
        "cluster-cidr": "10.42.0.0/16", "service-cidr": "10.43.0.0/16", "tls-san": ["a.example", "b.example"],
        "node-label": ["b=2"], "load-balancer": false, "network-backend": "tls", "listen": "0.0.0.0:7443",
        "snapshot-interval": "6h", "max-pods": 250, "system-reserved": ["cpu=1", "memory=1Gi"],
        "service-account-issuer": ["https://a.example"],
    });
    assert_eq!(yaml::from_str::<Value>(&report.configuration).unwrap(), expected);
    for role in Role::ALL {
        crate::config::parse_text(&report.configuration, role).unwrap();
    }
    assert_eq!(
        reasons(&report.options, Severity::Warning),
        [
            "kube-apiserver-arg oidc-client-secret NoEquivalent",
            "kubelet-arg kube-reserved InvalidValue",
            "kubelet-arg pod-max-pids InvalidValue",
            "token NoEquivalent"
        ]
    );
    assert!(!format!("{report}{}", json!(report)).contains("hunter2"));
}

#[test]
fn files_that_are_not_manifests_are_skipped() {
    let dir = write(&[
        ("site/app/kustomization.yaml", "namespace: shop\npatches: [{path: patch.yaml}]\n"),
        ("site/app/patch.yaml", &object("apps/v1", "Deployment", "web", "{replicas: 2}")),
        ("site/app/web.yaml", &format!("\u{feff}{SERVICE}\r\n---\r\napiVersion: [\r\n---\r\n{DEPLOYMENT}")),
        ("site/chart/Chart.yaml", "name: chart\n"),
        ("site/chart/templates/a.yaml", "apiVersion: v1\nkind: Service\nmetadata: {name: '{{ .Release.Name }}'}\n"),
        ("site/secret.yaml", "{apiVersion: v1, kind: Secret, metadata: {name: a}, data: {a: x}, sops: {}}"),
    ]);
    symlink(dir.path().join("site"), dir.path().join("site/app/loop")).unwrap();

    let mut findings = Findings::default();
    let site = files::read(&[dir.path().join("site")], &mut findings).unwrap();

    let objects = site.objects.iter().map(|object| format!("{} {}", object.id.kind, object.id.namespace));
    assert_eq!(Vec::from_iter(objects), ["Service shop", "Deployment shop"]);
    assert_eq!(
        Vec::from_iter(site.skipped.iter().map(|skipped| skipped.reason)),
        ["not a manifest", "Kustomize patch", "unreadable", "not a manifest", "template", "SOPS"]
    );
    assert_eq!(Vec::from_iter(findings.0.iter().map(|finding| finding.reason.as_str())), ["Unreadable"]);
}

#[tokio::test]
async fn api_validation_is_reported_without_the_data_of_secrets() {
    let pod = "{restartPolicy: Never, containers: [{name: a, image: a}]}";
    let objects = [
        object("batch/v1", "Job", "valid", &format!("{{template: {{spec: {pod}}}}}")),
        object("v1", "Service", "local", "{type: LoadBalancer, externalTrafficPolicy: Local, ports: [{port: 80}]}"),
        object("v1", "Service", "range", "{ports: [{port: 70000}]}"),
        object("policy/v1beta1", "PodSecurityPolicy", "old", "{}"),
        "{apiVersion: v1, kind: Secret, metadata: {name: secret}, data: {password: 4242424242}}".to_owned(),
    ];

    let report = run_on(&objects, None).await;

    let mut errors = reasons(&report.findings, Severity::Error);
    errors.dedup();
    assert_eq!(errors, ["old UnknownVersion", "range Invalid", "secret Invalid"]);
    assert!(!report.to_string().contains("4242424242"));
}

#[tokio::test]
async fn dependencies_on_k3s_are_reported() {
    let pod = "{runtimeClassName: kata, nodeSelector: {node-role.kubernetes.io/control-plane: 'true'}, \
        containers: [{name: a, image: a}], volumes: [{name: a, hostPath: {path: /run/k3s/containerd}}]}";
    let claim = "{storageClassName: longhorn, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}";
    let objects = [
        object("helm.cattle.io/v1", "HelmChart", "chart", "{}"),
        object("v1", "Service", "inside", "{clusterIP: 10.43.0.53, ports: [{port: 53}]}"),
        object(
            "v1",
            "Service",
            "outside",
            "{clusterIP: 10.96.0.53, type: NodePort, ports: [{port: 53, nodePort: 53}]}",
        ),
        object("v1", "Pod", "pod", pod),
        object("v1", "PersistentVolumeClaim", "claim", claim),
    ];

    let findings = run_on(&objects, None).await.findings;

    assert_eq!(
        reasons(&findings, Severity::Error),
        ["chart HelmController", "outside ClusterIP", "outside NodePort", "pod RuntimeHandler"]
    );
    assert_eq!(reasons(&findings, Severity::Warning), ["claim Longhorn", "pod K3sPath", "pod NodeLabel"]);
}

#[tokio::test]
async fn routes_that_traefik_would_not_serve_are_named() {
    let middleware = |name: &str, spec: &str| object("traefik.io/v1alpha1", "Middleware", name, spec);
    let uses = |name: &str| format!("{{traefik.ingress.kubernetes.io/router.middlewares: '{name}'}}");
    let mut objects = vec![
        middleware("headers", "{headers: {}}"),
        middleware("cycle", "{chain: {middlewares: [{name: cycle}, {name: bouncer}]}}"),
        middleware("bouncer", "{plugin: {bouncer: {}}}"),
        object("v1", "Service", "nas", "{type: ExternalName, externalName: nas.example}"),
        ingress("served", "traefik", "web", &uses("default-headers@kubernetescrd")),
        ingress("chart", "traefik", "from-chart", "{}"),
        ingress("missing", "traefik", "web", &uses("other-headers@kubernetescrd")),
        ingress("nginx", "nginx", "web", "{}"),
        ingress("external", "traefik", "nas", "{}"),
        ingress_route("served", "websecure", "match: 'Host(`a`)', middlewares: [{name: headers}]"),
        ingress_route("entry", "https", "match: 'Host(`a`)'"),
        ingress_route("syntax", "web", "match: 'Host(`a`, `b`)'"),
        ingress_route("plugin", "web", "match: 'Host(`a`)', middlewares: [{name: cycle}]"),
        ingress_route("cross", "web", "match: 'Host(`a`)', middlewares: [{name: default-headers@kubernetescrd}]"),
        object("traefik.containo.us/v1alpha1", "IngressRoute", "old", "{}"),
    ];
    objects.extend(["traefik", "cilium"].into_iter().flat_map(gateway_with_route));

    let report = run_on(&objects, None).await;

    assert_eq!(report.ingress, Controller::Traefik);
    assert!(report.configuration.contains("ingress-controller: false"), "{report}");
    let expected = [
        "cilium NoController",
        "cross CrossNamespace",
        "entry EntryPoint",
        "external ExternalName",
        "missing ReferenceNotFound",
        "nginx NoController",
        "old OldApiGroup",
        "plugin Plugin",
        "syntax RuleSyntax",
        "traefik GatewayProvider",
    ];
    assert_eq!(reasons(&report.findings, Severity::Error), expected);
    assert_eq!(reasons(&report.findings, Severity::Note), ["chart BackendNotFound"]);
    assert!(report.findings.0.iter().all(|finding| finding.subject.file.ends_with("all.yaml")));
}

#[tokio::test]
async fn helm_chart_config_provides_traefik_features() {
    let config = "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik, namespace: kube-system}, \
        spec: {valuesContent: '{ports: {ssh: {port: 2222}}, additionalArguments: [\"--entryPoints.dns.address=:53\"]}'}}";
    let mut objects = Vec::from(["ssh", "dns", "ftp"].map(|name| ingress_route(name, name, "match: 'Host(`a`)'")));
    objects.push(config.to_owned());

    let findings = run_on(&objects, None).await.findings;

    assert_eq!(reasons(&findings, Severity::Error), ["ftp EntryPoint"]);
    assert_eq!(reasons(&findings, Severity::Note), NONE);
}

#[tokio::test]
async fn network_policy_must_admit_traefik_in_kube_system() {
    for (namespace, port, is_blocked) in [
        ("kube-system", "8080", false),
        ("kube-system", "http", false),
        ("kube-system", "80", true),
        ("traefik", "8080", true),
    ] {
        let peer = format!(
            "{{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {namespace}}}}}, \
             podSelector: {{matchLabels: {{app.kubernetes.io/name: traefik}}}}}}"
        );
        let spec = format!("{{podSelector: {{}}, ingress: [{{from: [{peer}], ports: [{{port: {port}}}]}}]}}");
        let objects =
            [object("networking.k8s.io/v1", "NetworkPolicy", "policy", &spec), ingress("web", "traefik", "web", "{}")];

        let errors = reasons(&run_on(&objects, None).await.findings, Severity::Error);

        assert_eq!(errors, Vec::from_iter(is_blocked.then_some("web NetworkPolicy")), "{namespace} {port}");
    }
}

#[tokio::test]
async fn egress_policy_of_traefik_must_include_the_backend() {
    for (namespace, is_blocked) in [("default", false), ("other", true)] {
        let peer = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}});
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "egress", "namespace": "kube-system"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [peer]}]},
        });
        let objects = [policy.to_string(), ingress("web", "traefik", "web", "{}")];

        let errors = reasons(&run_on(&objects, None).await.findings, Severity::Error);

        assert_eq!(errors, Vec::from_iter(is_blocked.then_some("web NetworkPolicy")), "{namespace}");
    }
}

#[tokio::test]
async fn built_in_controller_does_not_report_what_a_cluster_would_create() {
    let auth = "{nginx.ingress.kubernetes.io/auth-type: basic, nginx.ingress.kubernetes.io/auth-secret: users}";
    let mut objects = vec![
        object("cert-manager.io/v1", "Certificate", "certificate", "{secretName: tls}"),
        ingress("plain", "nginx", "web", "{}"),
        ingress("chart", "nginx", "from-chart", auth),
    ];
    objects.extend(gateway_with_route("coracle"));

    let report = run_on(&objects, None).await;

    assert_eq!(report.ingress, Controller::BuiltIn);
    assert!(!report.has(Severity::Warning), "{report}");
    assert_eq!(reasons(&report.findings, Severity::Note), ["chart BackendNotFound", "users SecretNotFound"]);
}

#[tokio::test]
async fn built_in_controller_reports_its_own_events() {
    let objects = [
        ingress("plain", "traefik", "web", "{}"),
        ingress("denied", "traefik", "web", "{traefik.ingress.kubernetes.io/router.middlewares: a@file}"),
        ingress("other", "haproxy", "web", "{}"),
        ingress_route("route", "web", "match: 'Host(`a`)'"),
    ];

    let findings = run_on(&objects, Some(Controller::BuiltIn)).await.findings;

    assert_eq!(
        reasons(&findings, Severity::Error),
        ["denied UnsupportedRestriction", "other IngressClassNotFound", "route UnsupportedKind"]
    );
}

#[tokio::test]
async fn built_in_controller_sees_network_policies_and_pod_templates() {
    let objects = [
        object("networking.k8s.io/v1", "NetworkPolicy", "deny", "{podSelector: {matchLabels: {app: web}}}"),
        ingress("web", "coracle", "web", "{}"),
    ];

    let report = run_on(&objects, None).await;

    let is_blocked =
        |finding: &report::Finding| finding.subject.kind == "Ingress" && finding.reason.contains("NetworkPolicy");
    assert!(report.findings.0.iter().any(is_blocked), "{report}");
}

#[tokio::test]
async fn traefik_is_the_default_even_if_k3s_disables_it() {
    let routes = [ingress("web", "traefik", "web", "{}"), ingress_route("ssh", "ssh", "match: 'Host(`a`)'")];
    let dir = write(&[("config.yaml", "disable: [traefik]"), ("site/a.yaml", &routes.join("\n---\n"))]);

    let report = run(&dir, None).await;
    let built_in = run(&dir, Some(Controller::BuiltIn)).await;

    assert_eq!(report.ingress, Controller::Traefik);
    assert_eq!(reasons(&report.findings, Severity::Error), NONE);
    assert_eq!(reasons(&report.findings, Severity::Warning), ["ssh EntryPoint"]);
    assert_eq!(yaml::from_str::<Value>(&built_in.configuration).unwrap()["ingress-class-aliases"], json!(["traefik"]));
}

#[tokio::test]
async fn own_installation_provides_its_namespace_labels_class_and_values() {
    let values = "{ports: {ssh: {port: 2222}}, ingressClass: {name: public}}";
    let release = |spec: &str| object("helm.toolkit.fluxcd.io/v2", "HelmRelease", "main", spec);
    let application = |fields: &str| {
        object(
            "argoproj.io/v1alpha1",
            "Application",
            "main",
            &format!("{{destination: {{namespace: edge}}, {fields}}}"),
        )
    };
    let chart = format!("{{chart: traefik/traefik, targetNamespace: edge, valuesContent: '{values}'}}");
    let workload = "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: main, namespace: edge}, spec: {template: \
        {metadata: {labels: {app.kubernetes.io/instance: main-edge}}, \
        spec: {containers: [{image: 'docker.io/traefik:v3.6', args: ['--entryPoints.ssh.address=:2222']}]}}}}";
    let class = object("networking.k8s.io/v1", "IngressClass", "public", "{controller: traefik.io/ingress-controller}");
    let installations = [
        object("helm.cattle.io/v1", "HelmChart", "main", &chart),
        release(&format!(
            "{{chart: {{spec: {{chart: traefik}}}}, releaseName: main, targetNamespace: edge, values: {values}}}"
        )),
        application(&format!("source: {{chart: traefik, helm: {{values: '{values}'}}}}")),
        application(&format!("source: {{chart: traefik, helm: {{valuesObject: {values}}}}}")),
        application("sources: [{ref: git}, {chart: traefik, helm: {valueFiles: [$git/edge/values.yaml]}}]"),
        "helmCharts: [{name: traefik, releaseName: main, namespace: edge, valuesFile: values.yaml}]".to_owned(),
        format!("{workload}\n---\n{class}"),
    ];
    let policy = "{podSelector: {}, ingress: [{from: [{\
        namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: edge}}, \
        podSelector: {matchLabels: {app.kubernetes.io/instance: main-edge}}}]}]}";
    let mut objects = vec![
        SERVICE.to_owned(),
        object("networking.k8s.io/v1", "NetworkPolicy", "policy", policy),
        ingress("public", "public", "web", "{}"),
        ingress("nginx", "nginx", "web", "{}"),
    ];
    objects.extend(["ssh", "ftp"].map(|name| ingress_route(name, name, "match: 'Host(`a`)'")));
    objects.extend(gateway_with_route("cilium"));
    let objects = objects.join("\n---\n");

    for installation in &installations {
        let is_kustomization = installation.starts_with("helmCharts");
        let file = if is_kustomization { "site/edge/kustomization.yaml" } else { "site/edge/traefik.yaml" };
        let dir = write(&[
            ("config.yaml", "disable: [traefik]"),
            ("site/all.yaml", &objects),
            ("site/edge/values.yaml", values),
            (file, installation),
        ]);

        let mut errors = reasons(&run(&dir, None).await.findings, Severity::Error);

        errors.retain(|error| !error.starts_with("main "));
        assert_eq!(errors, ["cilium NoController", "ftp EntryPoint", "nginx NoController"], "{installation}");
    }
}

#[tokio::test]
async fn unreadable_values_make_a_missing_feature_a_warning() {
    let spec = "{chart: {spec: {chart: traefik}}, valuesFrom: [{kind: Secret, name: values}]}";
    let objects = [
        object("helm.toolkit.fluxcd.io/v2", "HelmRelease", "traefik", spec),
        ingress_route("ssh", "ssh", "match: 'Host(`a`)'"),
    ];

    let findings = run_on(&objects, None).await.findings;

    assert_eq!(reasons(&findings, Severity::Error), NONE);
    assert_eq!(reasons(&findings, Severity::Warning), ["ssh EntryPoint"]);
}

#[tokio::test]
async fn pinned_traefik_2_is_one_warning() {
    for (version, tag, is_v2) in
        [("27.0.2", "", true), ("40.1.0", "v2.11.2", true), ("27.0.2", "v3.0.0", false), (">=20.0.0", "", false)]
    {
        let spec = format!(
            "{{chart: {{spec: {{chart: traefik, version: '{version}'}}}}, values: {{image: {{tag: '{tag}'}}}}}}"
        );
        let objects = [
            object("helm.toolkit.fluxcd.io/v2", "HelmRelease", "traefik", &spec),
            object("traefik.containo.us/v1alpha1", "Middleware", "headers", "{headers: {}}"),
            ingress_route("old", "web", "match: 'Host(`a`, `b`)', middlewares: [{name: headers}]"),
        ];

        let findings = run_on(&objects, None).await.findings;

        assert_eq!(reasons(&findings, Severity::Error).is_empty(), is_v2, "{version} {tag}");
        assert_eq!(reasons(&findings, Severity::Warning), Vec::from_iter(is_v2.then_some("traefik TraefikVersion")));
    }
}

#[tokio::test]
async fn restrictions_of_a_replaced_proxy_are_reported() {
    let policy = |name: &str, label: &str, policy_type: &str| {
        let spec = format!("{{podSelector: {{matchLabels: {{{label}}}}}, policyTypes: [{policy_type}]}}");
        object("networking.k8s.io/v1", "NetworkPolicy", name, &spec)
    };
    let mut objects = vec![
        object("gateway.envoyproxy.io/v1alpha1", "SecurityPolicy", "login", "{}"),
        policy("gateway", "gateway.networking.k8s.io/gateway-name: envoy", "Ingress"),
        policy("traefik", "app.kubernetes.io/name: traefik", "Ingress"),
        policy("egress", "app.kubernetes.io/name: ingress-nginx", "Egress"),
        policy("database", "app: database", "Ingress"),
    ];
    objects.extend(gateway_with_route("envoy"));
    let expected = ["gateway ProxyNetworkPolicy", "login AccessPolicy", "traefik ProxyNetworkPolicy"];

    for (controller, expected) in [(Controller::BuiltIn, &expected[..]), (Controller::Traefik, &expected[..2])] {
        let warnings = reasons(&run_on(&objects, Some(controller)).await.findings, Severity::Warning);

        assert_eq!(warnings, expected);
    }
}

#[tokio::test]
async fn routes_of_a_closed_gateway_are_named() {
    let policy = "{podSelector: {matchLabels: {gateway.networking.k8s.io/gateway-name: envoy}}}";
    let mut objects = vec![object("networking.k8s.io/v1", "NetworkPolicy", "proxy", policy)];
    objects.extend(gateway_with_route("envoy"));

    let report = run_on(&objects, Some(Controller::BuiltIn)).await;

    let closed = report.findings.0.iter().filter(|finding| finding.reason == "UnsupportedRestriction");
    let kinds: std::collections::BTreeSet<_> = closed.map(|finding| finding.subject.kind.as_str()).collect();
    assert_eq!(Vec::from_iter(kinds), ["Gateway", "HTTPRoute"]);
}

#[tokio::test]
async fn policy_that_may_select_the_pods_of_a_chart_is_a_warning() {
    let policy =
        object("networking.k8s.io/v1", "NetworkPolicy", "policy", "{podSelector: {matchLabels: {app: chart}}}");

    let report = run_on(&[policy, ingress("chart", "traefik", "from-chart", "{}")], None).await;

    assert_eq!(reasons(&report.findings, Severity::Warning), ["chart NetworkPolicy"]);
}

#[tokio::test]
async fn application_with_the_chart_has_precedence_and_provides_its_extra_objects() {
    let application = |name: &str, source: &str| {
        let spec = format!("{{destination: {{namespace: edge}}, source: {source}}}");
        object("argoproj.io/v1alpha1", "Application", name, &spec)
    };
    let middleware = object("traefik.io/v1alpha1", "Middleware", "lan", "{}");
    let objects = [
        application("policies", "{path: traefik}"),
        application(
            "traefik",
            &format!("{{chart: traefik, helm: {{valuesObject: {{extraObjects: [{middleware}]}}}}}}"),
        ),
        ingress("web", "traefik", "web", "{traefik.ingress.kubernetes.io/router.middlewares: edge-lan@kubernetescrd}"),
    ];

    assert_eq!(reasons(&run_on(&objects, None).await.findings, Severity::Error), NONE);
}

#[tokio::test]
async fn dropped_route_with_a_middleware_is_reported_as_open() {
    let guarded = |name: &str, middleware: &str| {
        ingress_route(name, "web", &format!("match: 'Host(`a`)', middlewares: [{{name: {middleware}}}]"))
    };
    let objects = [
        object("traefik.io/v1alpha1", "Middleware", "lan", "{ipAllowList: {}}"),
        object("traefik.io/v1alpha1", "Middleware", "bouncer", "{plugin: {bouncer: {}}}"),
        guarded("served", "lan"),
        guarded("plugin", "bouncer"),
        guarded("missing", "absent"),
        ingress("provider", "traefik", "web", "{traefik.ingress.kubernetes.io/router.middlewares: a@file}"),
        ingress_route("syntax", "web", "match: 'Host(`a`, `b`)', middlewares: [{name: lan}]"),
        ingress_route("unrestricted", "web", "match: 'Host(`a`, `b`)'"),
        ingress_route("unreachable", "ftp", "match: 'Host(`a`)', middlewares: [{name: lan}]"),
    ];

    let findings = run_on(&objects, None).await.findings;

    let open = findings.0.iter().filter(|finding| finding.message.ends_with("its paths unrestricted"));
    assert_eq!(Vec::from_iter(open.map(|finding| &finding.subject.name)), ["provider", "missing", "plugin", "syntax"]);
}

#[tokio::test]
async fn password_secret_that_the_new_cluster_may_lack_is_a_warning() {
    let secret = |name: &str| format!("{{apiVersion: v1, kind: Secret, metadata: {{name: {name}}}}}");
    let mut objects = vec![
        secret("plain"),
        // A cluster has both.
        secret("sealed"),
        object("bitnami.com/v1alpha1", "SealedSecret", "sealed", "{}"),
        object("external-secrets.io/v1", "ExternalSecret", "external", "{}"),
    ];
    for name in ["plain", "sealed", "external", "absent"] {
        objects.push(object("traefik.io/v1alpha1", "Middleware", name, &format!("{{basicAuth: {{secret: {name}}}}}")));
        objects.push(ingress_route(name, "web", &format!("match: 'Host(`a`)', middlewares: [{{name: {name}}}]")));
    }

    let report = run_on(&objects, None).await;

    assert_eq!(
        reasons(&report.findings, Severity::Warning),
        ["* DecryptionKey", "absent SecretNotFound", "external SecretNotFound", "sealed SecretNotFound"]
    );
    assert_eq!(report.to_string().matches("its paths unrestricted").count(), 3, "{report}");
}

#[tokio::test]
async fn encrypted_manifests_cause_one_warning_about_their_key() {
    for encrypted in [
        object("bitnami.com/v1alpha1", "SealedSecret", "NAME", "{}"),
        object("kustomize.toolkit.fluxcd.io/v1", "Kustomization", "NAME", "{decryption: {provider: sops}}"),
        "{apiVersion: v1, kind: Secret, metadata: {name: NAME}, sops: {}}".to_owned(),
    ] {
        let findings = run_on(&["a", "b"].map(|name| encrypted.replace("NAME", name)), None).await.findings;

        assert_eq!(reasons(&findings, Severity::Warning), ["* DecryptionKey"], "{encrypted}");
    }
}

#[tokio::test]
async fn load_balancer_ip_is_reported_only_for_the_built_in_load_balancer() {
    let ip = "loadBalancerIP: 192.0.2.9";
    for (config, fields, is_reported) in [
        ("", ip.to_owned(), true),
        ("", format!("{ip}, loadBalancerClass: example.com/other"), false),
        ("", "loadBalancerIP: ''".to_owned(), false),
        ("disable: [servicelb]", ip.to_owned(), false),
    ] {
        let service =
            object("v1", "Service", "lb", &format!("{{type: LoadBalancer, ports: [{{port: 80}}], {fields}}}"));

        let findings = run(&write(&[("config.yaml", config), ("site/a.yaml", &service)]), None).await.findings;

        let expected = Vec::from_iter(is_reported.then_some("lb LoadBalancerIP"));
        assert_eq!(reasons(&findings, Severity::Warning), expected, "{config} {fields}");
    }
}

#[tokio::test]
async fn ignored_settings_of_another_gateway_controller_are_reported() {
    let envoy = "gateway.envoyproxy.io/v1alpha1";
    let class = "{controllerName: example.com/other, parametersRef: {group: example.com, kind: Config, name: a}}";
    let objects = [
        object("gateway.networking.k8s.io/v1", "GatewayClass", "class", class),
        object(envoy, "EnvoyProxy", "proxy", "{}"),
        object(envoy, "BackendTrafficPolicy", "timeouts", "{targetRefs: [{kind: HTTPRoute, name: a}]}"),
        object("gateway.nginx.org/v1alpha1", "ClientSettingsPolicy", "limits", "{targetRef: {kind: Gateway, name: a}}"),
        object(envoy, "SecurityPolicy", "login", "{targetRefs: [{kind: HTTPRoute, name: a}]}"),
        object("autoscaling.k8s.io/v1", "VerticalPodAutoscaler", "vpa", "{targetRef: {kind: Deployment, name: a}}"),
    ];

    let mut warnings = reasons(&run_on(&objects, Some(Controller::BuiltIn)).await.findings, Severity::Warning);

    warnings.retain(|warning| warning.contains("Ignored"));
    assert_eq!(
        warnings,
        ["class IgnoredParameters", "limits IgnoredPolicy", "proxy IgnoredParameters", "timeouts IgnoredPolicy"]
    );
}

#[tokio::test]
async fn invalid_objects_of_an_export_are_one_warning() {
    let job = |name: &str| {
        let labels = json!({"batch.kubernetes.io/controller-uid": name});
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]});
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        let metadata = json!({"name": name, "uid": name, "resourceVersion": "7"});
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
    };
    let metadata = json!({"name": "derived", "ownerReferences": [{"kind": "ReplicaSet"}]});
    let spec = json!({"containers": [], "runtimeClassName": "kata"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [job("a"), job("b"), pod]});

    let findings = run(&write(&[("site/backup.json", &list.to_string())]), None).await.findings;

    let findings = findings.0.iter().map(|finding| (finding.severity, finding.reason.as_str()));
    assert_eq!(Vec::from_iter(findings), [(Severity::Warning, "Exported")]);
}

#[tokio::test]
async fn labels_of_a_kustomization_complete_selectors() {
    let deployment = object("apps/v1", "Deployment", "web", "{template: {spec: {containers: [{name: a, image: a}]}}}");
    for (kustomization, is_valid) in [
        ("commonLabels: {app: web}", true),
        ("labels: [{pairs: {app: web}, includeSelectors: true}]", true),
        ("labels: [{pairs: {app: web}}]", false),
    ] {
        let dir = write(&[("site/kustomization.yaml", kustomization), ("site/web/deployment.yaml", &deployment)]);

        let report = run(&dir, None).await;

        assert_eq!(!report.has(Severity::Error), is_valid, "{kustomization}\n{report}");
    }
}

#[test]
fn objects_default_to_the_target_namespace_of_argo_cd_or_flux() {
    let application = |path: &str, namespace: &str| {
        let spec = format!("{{source: {{path: {path}}}, destination: {{namespace: {namespace}}}}}");
        object("argoproj.io/v1alpha1", "Application", namespace, &spec)
    };
    let flux = "{path: ./apps/blog/, targetNamespace: blog}";
    let flux = object("kustomize.toolkit.fluxcd.io/v1", "Kustomization", "blog", flux);
    let owners = [application(".", "root"), application("apps", "apps"), application("apps/shop", "shop"), flux];
    let dir = write(&[
        ("site/apps/blog/service.yaml", SERVICE),
        ("site/apps/shop/own/kustomization.yaml", "namespace: own"),
        ("site/apps/shop/own/service.yaml", SERVICE),
        ("site/apps/shop/service.yaml", SERVICE),
        ("site/other/service.yaml", SERVICE),
        ("site/owners.yaml", &owners.join("\n---\n")),
    ]);

    let site = files::read(&[dir.path().join("site")], &mut Findings::default()).unwrap();

    let namespaces = site.all("", "Service").map(|service| &service.id.namespace);
    assert_eq!(Vec::from_iter(namespaces), ["blog", "own", "shop", "default"]);
}
