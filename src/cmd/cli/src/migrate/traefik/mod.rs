//! Names the routes that Traefik would not serve, when it is installed as before and the built-in controller is off.
//!
//! A fault in a Middleware or another referenced object is reported for each route that depends on it.

mod installation;
mod rule;

use std::collections::BTreeSet;

use apimachinery::{
    cidr::IpNet,
    json::{array_at, array_field, str_at, str_field, strs_field},
};
use serde_json::Value;

use self::installation::Feature;
pub use self::installation::Installation;
use super::{
    network_policy,
    options::Configuration,
    report::{Findings, Severity, Subject},
    restrictions,
    routes::{self, Backend, GATEWAY_GROUP, NETWORKING_GROUP, TRAEFIK_GROUP, TRAEFIK_V2_GROUP},
    site::{Object, Site},
};

const CLASS: &str = "traefik";
const ANNOTATION_PREFIX: &str = "traefik.ingress.kubernetes.io/";
/// The reasons for which Traefik drops a route, and matches its requests against the remaining ones.
const DROPPING_REASONS: [&str; 9] = [
    "BackendNotFound",
    "CrossNamespace",
    "ExternalName",
    "OldApiGroup",
    "Plugin",
    "Provider",
    "ReferenceNotFound",
    "RuleSyntax",
    "SecretNotFound",
];
const OPEN_PATHS: &str = "; if Traefik drops the route, another route for its host can serve its paths unrestricted";

pub fn is_used(site: &Site) -> bool {
    site.objects.iter().any(is_used_by)
}

pub fn is_used_by(object: &Object) -> bool {
    [TRAEFIK_GROUP, TRAEFIK_V2_GROUP].contains(&object.group.as_str())
        || object.has_metadata_key(ANNOTATION_PREFIX)
        || routes::class(object) == CLASS
        || object.spec()["gatewayClassName"] == CLASS
        || object.id.name == CLASS && object.is("helm.cattle.io", "HelmChartConfig")
}

/// Whether the site has an installation, and an Ingress of its class or of the default one.
pub fn serves_an_ingress(site: &Site, installation: &Installation) -> bool {
    let class = installation.ingress_class();
    let mut ingresses = site.all(NETWORKING_GROUP, "Ingress");
    installation.source.is_some() && ingresses.any(|ingress| ["", class.as_str()].contains(&routes::class(ingress)))
}

pub fn check(site: &Site, installation: &Installation, configuration: &Configuration, findings: &mut Findings) {
    let pod_cidrs = configuration.cidrs("cluster-cidr");
    let is_v2 = installation.is_v2();
    if let Some(source) = installation.source.as_ref().filter(|_| is_v2) {
        let message =
            format!("it installs Traefik 2; Traefik 3 reads neither {TRAEFIK_V2_GROUP} nor the old rule syntax");
        findings.add(Severity::Warning, source, "TraefikVersion", message, "install the same version");
    }
    // One fix for these Gateways is an alias of the built-in controller.
    if site.all(GATEWAY_GROUP, "Gateway").any(|gateway| !is_own_gateway(site, gateway)) {
        restrictions::check(site, false, findings);
    }

    for route in &site.objects {
        let mut own = Findings::default();
        let mut checker =
            Checker { site, installation, pod_cidrs: &pod_cidrs, route, visited: BTreeSet::new(), findings: &mut own };
        match route.group.as_str() {
            TRAEFIK_V2_GROUP if !is_v2 => {
                let message = format!("Traefik 3 does not read the API group {TRAEFIK_V2_GROUP}");
                checker.error("OldApiGroup", message, "change apiVersion to traefik.io/v1alpha1");
            }
            TRAEFIK_GROUP | TRAEFIK_V2_GROUP if routes::is_route(route) => checker.ingress_route(),
            GATEWAY_GROUP if routes::is_route(route) => checker.gateway_route(),
            _ if routes::is_route(route) => checker.ingress(),
            _ => {}
        }

        for mut finding in own.0 {
            let is_dropped = finding.severity != Severity::Note && DROPPING_REASONS.contains(&finding.reason.as_str());
            if is_dropped && has_middleware(route) {
                finding.message.push_str(OPEN_PATHS);
            }
            findings.0.insert(finding);
        }
    }
}

/// Any Middleware counts as a restriction, because a plugin or a missing one could be.
fn has_middleware(route: &Object) -> bool {
    !route.annotation(&format!("{ANNOTATION_PREFIX}router.middlewares")).is_empty()
        || array_field(route.spec(), "routes").iter().any(|entry| !array_field(entry, "middlewares").is_empty())
}

fn is_own_gateway(site: &Site, gateway: &Object) -> bool {
    let name = str_field(gateway.spec(), "gatewayClassName");
    let class = site.find(GATEWAY_GROUP, "GatewayClass", "", name);
    class.map_or(name == CLASS, |class| class.spec()["controllerName"] == "traefik.io/gateway-controller")
}

/// Checks one route.
struct Checker<'a> {
    site: &'a Site,
    installation: &'a Installation,
    pod_cidrs: &'a [IpNet],
    route: &'a Object,
    /// The referenced objects that have been checked. Chains can have cycles.
    visited: BTreeSet<&'a Subject>,
    findings: &'a mut Findings,
}

impl<'a> Checker<'a> {
    fn error(&mut self, reason: &str, message: String, fix: &str) {
        self.findings.add(Severity::Error, &self.route.id, reason, message, fix);
    }

    /// Reports that the route needs a feature, unless the installation turns that on.
    fn require(&mut self, severity: Severity, reason: &str, cause: &str, feature: &Feature) {
        if !self.installation.has(feature) {
            let fix = format!("install Traefik with the chart value {}", feature.value);
            self.report_missing_setting(severity, reason, cause, &fix);
        }
    }

    /// The finding is only a warning if the setting could be among those that are not in the input.
    fn report_missing_setting(&mut self, severity: Severity, reason: &str, cause: &str, fix: &str) {
        let (severity, message) = if self.installation.is_partial {
            (Severity::Warning, format!("{cause}, and not all of your Traefik's values could be read"))
        } else {
            (severity, format!("{cause}, which Traefik's values do not provide"))
        };
        self.findings.add(severity, &self.route.id, reason, message, fix);
    }

    /// Returns the objects of a kind in the API groups that Traefik reads.
    fn objects(&self, kind: &'static str) -> impl Iterator<Item = &'a Object> + use<'a> {
        let site = self.site;
        let is_v2 = self.installation.is_v2();
        site.all(TRAEFIK_GROUP, kind).chain(site.all(TRAEFIK_V2_GROUP, kind).filter(move |_| is_v2))
    }

    /// Whether Traefik serves the route's class.
    fn check_class(&mut self) -> bool {
        let name = routes::class(self.route);
        let class = self.site.find(NETWORKING_GROUP, "IngressClass", "", name);
        let is_own = class.is_some_and(|class| class.spec()["controller"] == "traefik.io/ingress-controller");
        // Only the field of an Ingress selects an IngressClass. Annotations are compared with Traefik's own class.
        let is_ingress = self.route.id.kind == "Ingress";
        let is_served = if is_ingress && self.route.spec()["ingressClassName"].is_string() {
            is_own || name == self.installation.ingress_class()
        } else {
            let provider = if is_ingress { "kubernetesIngress" } else { "kubernetesCRD" };
            name.is_empty() || name == self.installation.annotation_class(provider)
        };
        if !is_served {
            let fix = "use Traefik's class, install this class's controller, or see --ingress built-in";
            self.error("NoController", format!("Traefik does not serve the class {name:?}"), fix);
        }
        is_served
    }

    fn ingress(&mut self) {
        if !self.check_class() {
            return;
        }
        let route = self.route;
        let list = |name: &str| -> Vec<&'a str> {
            let value = route.annotation(&format!("{ANNOTATION_PREFIX}router.{name}"));
            value.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
        };

        self.entry_points(&list("entrypoints"));
        list("tls.certresolver").into_iter().for_each(|name| self.certificate_resolver(name));
        list("middlewares").into_iter().for_each(|name| self.qualified_reference("Middleware", name));
        list("tls.options").into_iter().for_each(|name| self.qualified_reference("TLSOption", name));

        for backend in routes::backends(route) {
            self.backend(&backend, "kubernetesIngress");
            let key = format!("{ANNOTATION_PREFIX}service.serverstransport");
            let transport = backend.service(self.site).map_or("", |service| service.annotation(&key));
            if !transport.is_empty() {
                self.qualified_reference("ServersTransport", transport);
            }
        }
    }

    fn ingress_route(&mut self) {
        if !self.check_class() {
            return;
        }
        let route = self.route;
        let spec = route.spec();
        let entry_points: Vec<&str> = strs_field(spec, "entryPoints").collect();
        if route.id.kind == "IngressRouteUDP" && entry_points.is_empty() && !self.installation.has_udp() {
            self.require(Severity::Error, "EntryPoint", "it needs a UDP entry point", &Feature::entry_point("NAME"));
        }
        self.entry_points(&entry_points);
        if let Some(name) = spec["tls"]["certResolver"].as_str().filter(|name| !name.is_empty()) {
            self.certificate_resolver(name);
        }
        if !matches!(str_at(spec, "/tls/options/name"), "" | "default") {
            self.reference("TLSOption", &spec["tls"]["options"], route);
        }

        let middleware_kind = if route.id.kind == "IngressRouteTCP" { "MiddlewareTCP" } else { "Middleware" };
        for entry in array_field(spec, "routes") {
            let accepts_v2 = entry["syntax"] == "v2" || self.installation.has_v2_rules();
            if let Some(matcher) = rule::v2_matcher(str_field(entry, "match")).filter(|_| !accepts_v2) {
                let fix = "rewrite the rule for Traefik 3, or set `syntax: v2` on the route";
                self.error("RuleSyntax", format!("{matcher} has the syntax of Traefik 2"), fix);
            }
            array_field(entry, "middlewares").iter().for_each(|name| self.reference(middleware_kind, name, route));
            array_field(entry, "services").iter().for_each(|service| self.service(service, route));
        }
    }

    fn gateway_route(&mut self) {
        let site = self.site;
        let route = self.route;
        let mut is_served = false;
        for (name, gateway) in routes::gateways(site, route) {
            // The chart creates this Gateway.
            let is_from_chart = gateway.is_none() && name == format!("{}/traefik-gateway", self.installation.namespace);
            let class_name = gateway.map_or("", |gateway| str_field(gateway.spec(), "gatewayClassName"));

            if is_from_chart || gateway.is_some_and(|gateway| is_own_gateway(site, gateway)) {
                is_served = true;
                let feature = Feature::new("providers.kubernetesGateway.enabled");
                self.require(Severity::Error, "GatewayProvider", "it needs the Gateway API provider", &feature);
                gateway.into_iter().for_each(|gateway| self.listeners(&name, gateway));
            } else if gateway.is_some() {
                let message = format!("its Gateway {name} has the class {class_name:?}, which Traefik does not serve");
                let fix = "install that class's controller, or leave the built-in one on with `gateway-class-aliases`";
                self.error("NoController", message, fix);
            } else {
                self.error(
                    "NoController",
                    format!("its Gateway {name} is not in the input"),
                    "install what creates it",
                );
            }
        }
        if !is_served {
            return;
        }

        routes::backends(route).iter().for_each(|backend| self.backend(backend, "kubernetesGateway"));
        let filters = array_field(route.spec(), "rules").iter().flat_map(|rule| array_field(rule, "filters"));
        for filter in filters.filter(|filter| filter["extensionRef"]["kind"] == "Middleware") {
            self.reference("Middleware", &filter["extensionRef"], route);
        }
    }

    fn listeners(&mut self, name: &str, gateway: &Object) {
        for listener in array_field(gateway.spec(), "listeners") {
            let port = &listener["port"];
            if !self.installation.has_port(port) {
                let cause = format!("its Gateway {name} needs an entry point on port {port}");
                let fix = "use the ports 8000 and 8443, or set the chart value ports";
                self.report_missing_setting(Severity::Error, "EntryPoint", &cause, fix);
            }
        }
    }

    fn entry_points(&mut self, names: &[&str]) {
        let installation = self.installation;
        let is_exposed = |name: &str| installation.has_entry_point(name);
        // Traefik serves a route on those of its entry points that exist.
        let severity = if names.iter().any(|name| is_exposed(name)) { Severity::Warning } else { Severity::Error };
        for name in names.iter().filter(|name| !is_exposed(name)) {
            let cause = format!("it needs the entry point {name:?} on Traefik's Service");
            self.require(severity, "EntryPoint", &cause, &Feature::entry_point(name));
        }
    }

    /// Without the resolver, the route is served with Traefik's default certificate.
    fn certificate_resolver(&mut self, name: &str) {
        let cause = format!("it gets its certificate from the resolver {name:?}");
        self.require(
            Severity::Warning,
            "CertificateResolver",
            &cause,
            &Feature::new(&format!("certificatesResolvers.{name}")),
        );
    }

    /// Checks a reference in Traefik's own notation, `NAMESPACE-NAME@kubernetescrd`.
    fn qualified_reference(&mut self, kind: &'static str, qualified: &str) {
        match qualified.split_once('@') {
            Some((name, "kubernetescrd")) => {
                let mut candidates = self.objects(kind);
                let found = candidates.find(|object| format!("{}-{}", object.id.namespace, object.id.name) == name);
                self.referenced(kind, qualified, found);
            }
            Some((_, "internal")) => {}
            Some((_, provider)) => {
                let cause = format!("the {kind} {qualified} needs the provider {provider:?}");
                self.require(
                    Severity::Error,
                    "Provider",
                    &cause,
                    &Feature::new(&format!("providers.{provider}.enabled")),
                );
            }
            None if kind == "TLSOption" && qualified == "default" => {}
            None => {
                let message = format!("the {kind} {qualified:?} has no provider");
                self.error("ReferenceNotFound", message, "write it as NAMESPACE-NAME@kubernetescrd");
            }
        }
    }

    /// Checks a reference with a `name` and an optional `namespace`.
    fn reference(&mut self, kind: &'static str, reference: &Value, owner: &Object) {
        let name = str_field(reference, "name");
        if name.contains('@') {
            // This notation can name any namespace, so it needs the same permission.
            if name.ends_with("@kubernetescrd") {
                self.cross_namespace(kind, name);
            }
            return self.qualified_reference(kind, name);
        }

        let namespace = routes::namespace_of(reference, owner);
        let qualified = format!("{namespace}/{name}");
        if namespace != owner.id.namespace {
            self.cross_namespace(kind, &qualified);
        }
        let found = self.objects(kind).find(|object| object.id.namespace == namespace && object.id.name == name);
        self.referenced(kind, &qualified, found);
    }

    fn cross_namespace(&mut self, kind: &str, name: &str) {
        let cause = format!("the {kind} {name} needs references across namespaces");
        let feature = Feature::new("providers.kubernetesCRD.allowCrossNamespace");
        self.require(Severity::Error, "CrossNamespace", &cause, &feature);
    }

    /// Checks the target of a reference, and what that refers to.
    fn referenced(&mut self, kind: &str, name: &str, object: Option<&'a Object>) {
        let Some(object) = object else {
            let message = format!("the {kind} {name} is not in the input, in the API group {TRAEFIK_GROUP}");
            return self.error("ReferenceNotFound", message, "create it before the route");
        };
        if !self.visited.insert(&object.id) {
            return;
        }

        let spec = object.spec();
        for plugin in spec["plugin"].as_object().into_iter().flat_map(|plugins| plugins.keys()) {
            if self.installation.has(&Feature::new(&format!("experimental.localPlugins.{plugin}"))) {
                continue;
            }
            let cause = format!("the {kind} {name} needs the plugin {plugin:?}");
            self.require(Severity::Error, "Plugin", &cause, &Feature::new(&format!("experimental.plugins.{plugin}")));
        }
        for pointer in ["/basicAuth/secret", "/digestAuth/secret"] {
            self.secret(object, str_at(spec, pointer));
        }
        array_at(spec, "/chain/middlewares").iter().for_each(|member| self.reference("Middleware", member, object));

        let services =
            array_at(spec, "/weighted/services").iter().chain([&spec["mirroring"], &spec["errors"]["service"]]);
        services.for_each(|service| self.service(service, object));
    }

    fn secret(&mut self, middleware: &Object, name: &str) {
        let namespace = &middleware.id.namespace;
        if name.is_empty() {
            return;
        }

        // A generated Secret is in the old cluster, but the new one may lack the key or credentials to create it.
        let generator = super::stand_ins::generator(self.site, &api_client::ObjectKey::new(namespace, name));
        let (severity, cause) = match generator {
            Some(generator) => (Severity::Warning, format!("must be created from its {}", generator.id.kind)),
            None if self.site.find("", "Secret", namespace, name).is_some() => return,
            None if self.site.is_cluster => (Severity::Error, "is not in the cluster".to_owned()),
            None => (Severity::Warning, "is not in the manifests".to_owned()),
        };
        let message = format!("its Middleware needs the Secret {namespace}/{name}, which {cause}");
        let fix = "apply the route only once the Secret exists";
        self.findings.add(severity, &self.route.id, "SecretNotFound", message, fix);
    }

    /// Checks a Service or TraefikService in one of Traefik's objects.
    fn service(&mut self, reference: &Value, owner: &Object) {
        let Some(backend) = routes::service_reference(reference, owner) else {
            if reference["name"].is_string() {
                self.reference("TraefikService", reference, owner);
            }
            return;
        };

        if backend.namespace != owner.id.namespace {
            self.cross_namespace("Service", &format!("{}/{}", backend.namespace, backend.name));
        }
        self.backend(&backend, "kubernetesCRD");
        if let Some(name) = reference["serversTransport"].as_str().filter(|name| !name.is_empty()) {
            let kind = if owner.id.kind == "IngressRouteTCP" { "ServersTransportTCP" } else { "ServersTransport" };
            self.reference(kind, &serde_json::json!({"name": name}), owner);
        }
    }

    fn backend(&mut self, backend: &Backend<'_>, provider: &str) {
        let site = self.site;
        let name = format!("{}/{}", backend.namespace, backend.name);
        match backend.service(site) {
            None => backend.report_missing(site, self.route, self.findings),
            Some(service) if service.spec()["type"] == "ExternalName" => {
                let cause = format!("it needs support for the ExternalName Service {name}");
                let feature = Feature::new(&format!("providers.{provider}.allowExternalNameServices"));
                self.require(Severity::Error, "ExternalName", &cause, &feature);
            }
            Some(service) if backend.service_port(service).is_none() => {
                self.error(
                    "BackendNotFound",
                    format!("the Service {name} has no port {}", backend.port),
                    "correct the port",
                );
            }
            Some(_) => {}
        }

        let installation = self.installation;
        if let Some(policy) = network_policy::blocking(site, backend, installation, self.pod_cidrs) {
            let namespace = &installation.namespace;
            let policy = format!("{}/{}", policy.id.namespace, policy.id.name);
            let is_unknown =
                installation.source.is_none() && installation.is_partial || backend.service(site).is_none();
            let (severity, verb) =
                if is_unknown { (Severity::Warning, "may keep") } else { (Severity::Error, "keeps") };
            let message = format!("the NetworkPolicy {policy} {verb} Traefik in {namespace} from connecting to {name}");
            let fix = "allow the connection, or install Traefik with the namespace and labels that the policies name";
            self.findings.add(severity, &self.route.id, "NetworkPolicy", message, fix);
        }
    }
}
