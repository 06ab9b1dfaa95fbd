//! Reports the routes that no controller serves. They have no status that could show it.

use std::{cell::LazyCell, sync::Arc};

use api_client::ObjectKey;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::ResourceExt;

use super::{
    Problem, Translation, classes, dropped_parents,
    ingress_classes::{IngressClasses, LEGACY_ANNOTATION},
    source::Source,
};
use crate::{
    CLASS_NAME,
    api::{Object, Spec, route::RouteSpec},
    snapshot::{ServicePorts, Snapshot, Store},
};

const TRAEFIK_CONTROLLER: &str = "traefik.io/ingress-controller";
const TRAEFIK_NAME: &str = "traefik";

pub fn report_all(snapshot: &Snapshot, ingress_classes: &IngressClasses<'_>, output: &mut Translation) {
    // The search visits all Services, and few clusters have an object that needs it.
    let has_traefik = LazyCell::new(|| has_traefik(snapshot));
    for ingress in snapshot.ingresses.values() {
        if let Some(problem) = ingress_problem(ingress, ingress_classes, || *has_traefik) {
            output.warn(&Source::of(&**ingress), problem);
        }
    }
    let mut traefik_routes =
        snapshot.ingress_routes.iter().chain(snapshot.traefik_stream_routes.iter().map(|(_, store)| store));
    if traefik_routes.any(|store| !store.is_empty()) && !*has_traefik {
        report_traefik_routes(snapshot, output);
    }

    for gateway in snapshot.gateways.values() {
        let class = &gateway.spec.gateway_class_name;
        if !classes::exists(class, snapshot) {
            let message = format!(
                "GatewayClass {class:?} does not exist; use the class {CLASS_NAME}, or add the name to --gateway-class-aliases"
            );
            output.warn(&Source::of(&**gateway), Problem::new("GatewayClassNotFound", message));
        }
    }
    report_parents(&snapshot.http_routes, snapshot, output);
    report_parents(&snapshot.grpc_routes, snapshot, output);
    report_parents(&snapshot.tls_routes, snapshot, output);
    report_parents(&snapshot.tcp_routes, snapshot, output);
    report_parents(&snapshot.udp_routes, snapshot, output);
}

/// Traefik needs no IngressClass, so a Service that selects its Pods counts too.
fn has_traefik(snapshot: &Snapshot) -> bool {
    let is_traefik =
        |class: &IngressClass| class.spec.iter().any(|spec| spec.controller.as_deref() == Some(TRAEFIK_CONTROLLER));
    snapshot.ingress_classes.values().any(|class| is_traefik(class))
        || snapshot.services.values().any(|service| selects_traefik(service))
}

pub fn selects_traefik(service: &ServicePorts) -> bool {
    service.selector.values().any(|value| value == TRAEFIK_NAME)
}

fn ingress_problem(ingress: &Ingress, classes: &IngressClasses<'_>, has_traefik: impl Fn() -> bool) -> Option<Problem> {
    if !classes.is_classless(ingress) {
        // Traefik compares the annotation with a name in its own configuration, such as `traefik-external`.
        let annotation = ingress.annotations().get(LEGACY_ANNOTATION);
        let is_served = annotation.is_some_and(|class| class.starts_with(TRAEFIK_NAME)) && has_traefik();
        return classes.missing_class(ingress).filter(|_| !is_served);
    }

    // Traefik serves every Ingress without a class, and other controllers can be configured to.
    let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let is_served = status.is_some_and(|addresses| !addresses.is_empty()) || has_traefik();
    let message = "the Ingress has no class, and no IngressClass is the default; set spec.ingressClassName";
    (!is_served).then(|| Problem::new("IngressClassNotFound", message))
}

fn report_traefik_routes(snapshot: &Snapshot, output: &mut Translation) {
    for object in snapshot.ingress_routes.iter().flat_map(|store| store.values()) {
        let message = "IngressRoutes are not served; use an Ingress or an HTTPRoute, or install Traefik";
        output.warn(&Source::of_served(&**object), Problem::new("UnsupportedKind", message));
    }

    for (kind, store) in &snapshot.traefik_stream_routes {
        for object in store.values() {
            let mut source = Source::of_served(&**object);
            Arc::make_mut(&mut source).kind = (*kind).to_owned();
            let message = format!("{kind}s are not served; use a TCPRoute, TLSRoute or UDPRoute, or install Traefik");
            output.warn(&source, Problem::new("UnsupportedKind", message));
        }
    }
}

fn report_parents<M>(routes: &Store<Object<RouteSpec<M>>>, snapshot: &Snapshot, output: &mut Translation)
where
    RouteSpec<M>: Spec,
{
    for (key, route) in routes.iter() {
        let parents = route.spec.parent_refs.iter();
        for parent in parents.filter(|parent| dropped_parents::is_dangling(parent, &key.namespace, snapshot)) {
            let kind = parent.kind.as_deref().unwrap_or("Gateway");
            let name = ObjectKey::new(parent.namespace.as_deref().unwrap_or(&key.namespace), &parent.name);
            let exists = kind == "Gateway" && snapshot.gateways.contains_key(&name);
            let cause = if exists { "has no GatewayClass" } else { "does not exist" };
            let problem = Problem::new("ParentNotFound", format!("the parent {kind} {name} {cause}"));
            output.warn(&Source::of_served(&**route), problem);
        }
    }
}
