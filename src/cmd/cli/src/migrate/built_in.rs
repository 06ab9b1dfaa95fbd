//! Checks the routes with the built-in ingress controller's own translation.

use std::collections::BTreeSet;

use api_client::ObjectKey;
use apimachinery::{cidr::IpNet, json::str_field};
use cli_base::CliError;
use component_base::{Clock, SystemClock};
use ingress_controller::{Preview, Settings};
use serde_json::Value;

use super::{
    options::Configuration,
    report::{Findings, Severity, Subject},
    restrictions,
    routes::{self, GATEWAY_GROUP, NETWORKING_GROUP},
    site::{Object, Site},
    stand_ins, traefik, validation,
};

const OWN_CLASS: &str = "coracle";
/// The reasons of the controller's Events that leave a route served.
const HARMLESS_REASONS: [&str; 4] =
    ["CertificateConflict", "InvalidCertificate", "UnsupportedAnnotation", "UnsupportedProtocol"];
/// The reasons for which a Gateway serves none of its routes.
const CLOSING_REASONS: [&str; 3] = ["InvalidParameters", "UnsupportedAddress", "UnsupportedRestriction"];

/// Adds the class aliases to `configuration`, and reports what the controller would with those.
pub async fn check(site: &Site, configuration: &mut Configuration, findings: &mut Findings) -> Result<(), CliError> {
    restrictions::check(site, true, findings);
    add_aliases(site, configuration);
    let settings = configuration.ingress_settings()?;
    let own_classes = [settings.class_aliases.clone(), vec![OWN_CLASS.to_owned()]].concat();
    let pod_cidrs = configuration.cidrs("cluster-cidr");
    let preview = preview(site, settings, &pod_cidrs, findings).await?;

    let mut failed: BTreeSet<&Subject> = BTreeSet::new();
    for problem in &preview.problems {
        let is_harmless = HARMLESS_REASONS.contains(&problem.reason.as_str());
        let severity = if is_harmless { Severity::Warning } else { Severity::Error };
        for object in site.objects.iter().filter(|object| object.id.kind == problem.kind && key(object) == problem.key)
        {
            findings.add(severity, &object.id, &problem.reason, problem.message.as_str(), fix(object));
            if !is_harmless {
                failed.insert(&object.id);
            }
        }
    }

    for route in site.objects.iter().filter(|object| routes::is_route(object)) {
        // An Ingress that waits for a certificate has no address yet.
        let has_own_class = route.id.kind == "Ingress" && own_classes.iter().any(|class| class == routes::class(route));
        let is_handled = has_own_class || preview.handled.contains(&(route.id.kind.clone(), key(route)));
        if !is_handled && !failed.contains(&route.id) {
            report_ignored(site, route, findings);
        }
        report_closed_gateways(site, route, &preview, findings);

        // In a cluster, the controller has reported them.
        for backend in
            routes::backends(route).iter().filter(|backend| !site.is_cluster && backend.service(site).is_none())
        {
            backend.report_missing(site, route, findings);
        }
    }
    Ok(())
}

/// The controller reports a fault that affects all of a Gateway's routes only on the Gateway.
fn report_closed_gateways(site: &Site, route: &Object, preview: &Preview, findings: &mut Findings) {
    for (name, gateway) in routes::gateways(site, route) {
        let mut problems = preview.problems.iter().filter(|problem| problem.kind == "Gateway");
        let problem = problems.find(|problem| {
            gateway.is_some_and(|gateway| problem.key == key(gateway)) && CLOSING_REASONS.contains(&&*problem.reason)
        });
        if let Some(problem) = problem {
            let message = format!("on its Gateway {name}, {}", problem.message);
            findings.add(Severity::Error, &route.id, &problem.reason, message, "");
        }
    }
}

fn key(object: &Object) -> ObjectKey {
    ObjectKey::new(&object.id.namespace, &object.id.name)
}

fn fix(object: &Object) -> &'static str {
    if traefik::is_used_by(object) { "keep Traefik, and check that with --ingress traefik" } else { "" }
}

/// The built-in controller takes over the classes of Traefik and ingress-nginx, and all GatewayClasses.
fn add_aliases(site: &Site, configuration: &mut Configuration) {
    if traefik::is_used(site) {
        configuration.set("ingress-class-aliases", &["traefik"]);
    }
    if site.all(NETWORKING_GROUP, "Ingress").any(|ingress| routes::class(ingress) == "nginx") {
        configuration.set("ingress-class-aliases", &["nginx"]);
    }

    let classes = site.all(GATEWAY_GROUP, "Gateway").map(|gateway| str_field(gateway.spec(), "gatewayClassName"));
    let classes: BTreeSet<&str> =
        classes.filter(|name| *name != OWN_CLASS && cli_base::values::name(name).is_ok()).collect();
    for class in classes {
        configuration.set("gateway-class-aliases", &[class]);
    }
}

/// Whether an object is the old controller's class, which would keep an alias from being created.
fn is_replaced_class(object: &Object, settings: &Settings) -> bool {
    let is_foreign = |field: &str| !str_field(object.spec(), field).starts_with("coracle.dev/");
    let name = &object.id.name;
    match object.id.kind.as_str() {
        "IngressClass" => is_foreign("controller") && settings.class_aliases.contains(name),
        "GatewayClass" => is_foreign("controllerName") && settings.gateway_class_aliases.contains(name),
        _ => false,
    }
}

async fn preview(
    site: &Site,
    settings: Settings,
    pod_cidrs: &[IpNet],
    findings: &mut Findings,
) -> Result<Preview, CliError> {
    let mut objects: Vec<Value> = Vec::new();
    for object in &site.objects {
        if is_replaced_class(object, &settings) {
            let fix = "omit it and its controller, or remove the alias";
            findings.add(Severity::Warning, &object.id, "ReplacedClass", "it blocks the alias of the same name", fix);
        } else if !object.is("", "Namespace") && !object.is("", "Node") {
            // The controller would log why an object is undecodable, which can quote a Secret.
            objects.extend(validation::defaulted(object));
        }
    }
    objects.extend(stand_ins::cluster_objects(site, pod_cidrs));
    if !site.is_cluster {
        objects.extend(stand_ins::missing_services(site));
    }

    // Secrets are rarely in manifests. Each round can reveal references that depend on the previous ones.
    let mut replaced = BTreeSet::new();
    loop {
        let preview = ingress_controller::preview(objects.clone(), settings.clone(), SystemClock.now()).await;
        let preview = preview.map_err(|source| CliError::System { action: "translate the routes", source })?;
        let missing: Vec<ObjectKey> = preview.missing_secrets.difference(&replaced).cloned().collect();
        if site.is_cluster || missing.is_empty() {
            return Ok(preview);
        }

        for secret in missing {
            if stand_ins::generator(site, &secret).is_none() {
                let ObjectKey { namespace, name } = secret.clone();
                let subject = Subject { kind: "Secret".to_owned(), namespace, name, file: String::new() };
                let message = "a route or Gateway needs it, and it is not in the manifests";
                findings.add(Severity::Note, &subject, "SecretNotFound", message, "copy it from k3s");
            }
            objects.extend(stand_ins::secret(site, &secret));
            replaced.insert(secret);
        }
    }
}

fn report_ignored(site: &Site, route: &Object, findings: &mut Findings) {
    let (message, fix) = if route.group == GATEWAY_GROUP {
        let gateways = routes::gateways(site, route);
        match gateways.iter().find(|(_, gateway)| gateway.is_none()) {
            Some((name, _)) => (format!("its Gateway {name} is not in the input"), "create it with the class coracle"),
            None => ("it has no parent that the built-in controller serves".to_owned(), "correct spec.parentRefs"),
        }
    } else if route.id.kind == "Ingress" {
        let message = format!("the built-in controller does not serve it with the class {:?}", routes::class(route));
        (message, "install that class's controller, or set the class coracle")
    } else {
        ("only Traefik serves this kind".to_owned(), fix(route))
    };
    findings.add(Severity::Error, &route.id, "NoController", message, fix);
}
