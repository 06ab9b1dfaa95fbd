//! Requests automatic certificates, and serves their HTTP-01 challenges.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use api_client::ObjectKey;
use ingress_config::{Certificate, DirectResponse, Host, Match, PathMatch, Protocol, Route, VirtualHost, secret};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::{
    Problem, Translation, addresses, claims::Claims, fallback, hosts, references::References, source::Source,
    static_addresses,
};
use crate::{
    acme::{Challenge, PublishedChallenges, Subject, is_private_name},
    snapshot::{ProxyNode, Snapshot, Store},
};

/// RFC 8555, section 8.3, fixes the port of the challenge.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// The reason of the Warning Events.
pub const FAILED: &str = "CertificateFailed";
/// Values of `error` in the HTTPS port of an Ingress's status. `coracle run` waits while it sees the first.
pub const PORT_PENDING: &str = "coracle.dev/CertificatePending";
pub const PORT_FAILED: &str = "coracle.dev/CertificateFailed";

/// Whether automatic HTTPS is on.
pub fn is_enabled(references: &References<'_>) -> bool {
    references.settings().acme.is_some()
}

/// Requests a certificate for a host that `source` was granted, and returns it once it has been issued.
pub fn certificate<'a>(
    references: &References<'a>,
    source: &Arc<Source>,
    host: &Host,
    output: &mut Translation,
) -> Option<&'a Certificate> {
    let settings = references.settings();
    let directory = &settings.acme.as_ref()?.directory;
    let snapshot = references.snapshot();
    let name = match host {
        Host::Exact(name) if name.parse::<IpAddr>().is_err() => name,
        _ => {
            if expects_certificate(snapshot, source, host) {
                let host = hosts::describe(host);
                let message = format!("{host} needs a TLS Secret, because only DNS names get automatic certificates");
                output.warn(source, Problem::new(FAILED, message));
            }
            return None;
        }
    };

    let subject = Subject { namespace: source.namespace().to_owned(), host: name.clone() };
    // An order reveals the name to the CA, and a public one publishes it. That no longer matters for a renewal.
    if !snapshot.acme.is_issued_by(&subject, directory)
        && (is_private_name(name) && !settings.acme_private_names || fallback::default_may_cover(references, host))
    {
        return None;
    }

    if let Some(message) = snapshot.acme.failure(&subject) {
        output.warn(source, Problem::new(FAILED, message));
    }
    let certificate = snapshot.acme.certificate(&subject);
    output.certificate_requests.entry(subject).or_insert_with(|| source.clone());
    certificate
}

/// Whether an object asks for HTTPS on a host, and names no certificate for it.
fn expects_certificate(snapshot: &Snapshot, source: &Source, host: &Host) -> bool {
    if source.kind != "Ingress" {
        return *host != Host::Any;
    }

    let spec = snapshot.ingresses.get(&source.key).and_then(|ingress| ingress.spec.as_ref());
    let entries = spec.into_iter().flat_map(|spec| spec.tls.iter().flatten());
    let entries = entries.filter(|entry| entry.secret_name.as_deref().is_none_or(str::is_empty));
    snapshot.settings.default_certificate.is_none()
        && entries.flat_map(|entry| entry.hosts.iter().flatten()).any(|name| hosts::of_ingress(name) == *host)
}

/// Adds the challenges of running orders, and drops the requests of objects that do not control their host on port 80.
pub fn add_challenges(snapshot: &Snapshot, claims: &Claims<'_>, output: &mut Translation) {
    if output.certificate_requests.is_empty() {
        return;
    }

    let http = output.virtual_hosts.iter().filter(|it| it.port == HTTP_PORT && it.protocol == Protocol::Http);
    let gateways_with_http: BTreeSet<String> = http.filter_map(|it| it.gateway.clone()).collect();
    let is_node_port_taken = output
        .virtual_hosts
        .iter()
        .any(|it| it.gateway.is_none() && it.port == HTTP_PORT && !it.protocol.can_share_port(Protocol::Http));

    for (subject, source) in std::mem::take(&mut output.certificate_requests) {
        let host = Host::Exact(subject.host.clone());
        let obstacle = match claims.foreign_holder(&subject.namespace, HTTP_PORT, &host) {
            Some(holder) => Some(format!("the host belongs to {} on port {HTTP_PORT}", holder.source)),
            None => is_node_port_taken.then(|| format!("port {HTTP_PORT} is used with another protocol than HTTP")),
        };

        // The host may resolve to the nodes, or to the address of one of the namespace's Gateways.
        let prefix = format!("{}/", subject.namespace);
        let own_gateways = gateways_with_http.iter().filter(|gateway| gateway.starts_with(&prefix));
        let nodes = obstacle.is_none().then_some(None);
        let gateways: Vec<Option<&String>> = nodes.into_iter().chain(own_gateways.map(Some)).collect();
        if let Some(obstacle) = obstacle.filter(|_| gateways.is_empty()) {
            let message = format!("failed to obtain a certificate for {}: {obstacle}", subject.host);
            output.warn(&source, Problem::new(FAILED, message));
            continue;
        }

        if let Some(challenge) = snapshot.acme.challenge(&subject) {
            for gateway in gateways {
                exact_virtual_host(&mut output.virtual_hosts, gateway, &host).routes.insert(0, route(challenge));
            }
        }
        output.certificate_requests.insert(subject, source);
    }
}

/// Returns the virtual host of `host` on port 80. A new one is a copy of the one that has served the host so far.
pub(super) fn exact_virtual_host<'a>(
    virtual_hosts: &'a mut Vec<VirtualHost>,
    gateway: Option<&String>,
    host: &Host,
) -> &'a mut VirtualHost {
    let position = |pattern: Host| {
        virtual_hosts.iter().position(|it| {
            it.port == HTTP_PORT
                && it.protocol == Protocol::Http
                && it.gateway.as_ref() == gateway
                && it.host == pattern
        })
    };
    let created = match hosts::covering(host).find_map(position) {
        Some(index) if virtual_hosts[index].host == *host => return &mut virtual_hosts[index],
        Some(index) => VirtualHost { host: host.clone(), ..virtual_hosts[index].clone() },
        None => VirtualHost { gateway: gateway.cloned(), ..VirtualHost::new(HTTP_PORT, Protocol::Http, host.clone()) },
    };

    let index =
        virtual_hosts.partition_point(|it| (it.gateway.as_ref(), it.port, &it.host) < (gateway, HTTP_PORT, host));
    virtual_hosts.insert(index, created);
    &mut virtual_hosts[index]
}

/// The route has no `owner`, so that challenges create no metrics.
fn route(challenge: &Challenge) -> Route {
    Route {
        matches: Match { path: PathMatch::Exact(challenge.path()), ..Match::default() },
        direct_response: Some(DirectResponse { status_code: 200, body: challenge.key_authorization.clone() }),
        ..Route::default()
    }
}

/// Returns the challenges whose virtual hosts are all stored in `published`, and whose port a proxy has bound.
pub fn published_challenges(
    snapshot: &Snapshot,
    translation: &Translation,
    published: &Store<Secret>,
) -> PublishedChallenges {
    let is_stored = |virtual_host: &&VirtualHost| {
        secret::encode(virtual_host).is_ok_and(|desired| {
            published.get(&ObjectKey::of(&desired.metadata)).is_some_and(|stored| stored.data == desired.data)
        })
    };

    let mut challenges = PublishedChallenges::new();
    for challenge in translation.certificate_requests.keys().filter_map(|subject| snapshot.acme.challenge(subject)) {
        let route = route(challenge);
        let virtual_hosts: Vec<_> = translation.virtual_hosts.iter().filter(|it| it.routes.contains(&route)).collect();
        let listeners: Vec<SocketAddr> = virtual_hosts.iter().flat_map(|it| http_listeners(it, snapshot)).collect();
        if !listeners.is_empty() && virtual_hosts.iter().all(is_stored) {
            challenges.insert(challenge.token.clone(), listeners);
        }
    }
    challenges
}

fn http_listeners(virtual_host: &VirtualHost, snapshot: &Snapshot) -> Vec<SocketAddr> {
    let Some(address) = virtual_host.address else {
        return snapshot.nodes.values().filter_map(|node| http_listener(node, virtual_host.gateway.as_ref())).collect();
    };
    let host_port = static_addresses::host_port(address.ip, HTTP_PORT.into(), snapshot);
    host_port.map(|port| SocketAddr::new(address.ip, port)).into_iter().collect()
}

fn http_listener(node: &ProxyNode, gateway: Option<&String>) -> Option<SocketAddr> {
    let status = gateway.map_or(Some(&node.status), |gateway| node.status.gateways.get(gateway))?;
    let ip = node.internal_ips.first().or(node.ips.first())?;
    Some(SocketAddr::new(ip.parse().ok()?, status.host_port(HTTP_PORT)?))
}

/// Returns the `error` for the HTTPS port in an Ingress's status, while one of its hosts is not yet served with its automatic
/// certificate. A failure is also reported to this Ingress, because another one may have made the request.
pub fn port_error(
    snapshot: &Snapshot,
    source: &Arc<Source>,
    hosts: &BTreeSet<Host>,
    output: &mut Translation,
) -> Option<&'static str> {
    let mut is_pending = false;
    let mut has_failed = false;
    for host in hosts {
        let Host::Exact(name) = host else { continue };
        let subject = Subject { namespace: source.namespace().to_owned(), host: name.clone() };
        if !output.certificate_requests.contains_key(&subject) {
            continue;
        }

        let failure = snapshot.acme.failure(&subject);
        if snapshot.acme.certificate(&subject).is_none() {
            is_pending = true;
            has_failed |= failure.is_some() || is_unavailable(snapshot, HTTP_PORT);
        } else if !addresses::is_served(snapshot, HTTPS_PORT) {
            // Proxies bind the port only when they receive the first certificate.
            is_pending = true;
            has_failed |= is_unavailable(snapshot, HTTPS_PORT);
        }
        if let Some(message) = failure {
            output.warn(source, Problem::new(FAILED, message));
        }
    }
    is_pending.then_some(if has_failed { PORT_FAILED } else { PORT_PENDING })
}

/// Whether the nodes have failed to bind a port, and none serves it.
pub fn is_unavailable(snapshot: &Snapshot, port: u16) -> bool {
    !addresses::is_served(snapshot, port) && addresses::bind_failure(snapshot, port).is_some()
}

/// Returns the `error` for an HTTPS port that has its certificates and is not bound.
pub fn unbound_port_error(has_failed: bool) -> &'static str {
    if has_failed { PORT_FAILED } else { PORT_PENDING }
}

/// Puts an `error` for the HTTPS port into the ports that an Ingress's status lists for one node.
pub fn set_port_error(ports: &mut Vec<Value>, node: &ProxyNode, error: Option<&str>) {
    let Some(error) = error else { return };
    let port = node.status.host_port(HTTPS_PORT);
    let error = match port {
        None if error == fallback::PORT_LOCAL => unbound_port_error(node.status.ports.contains_key(&HTTPS_PORT)),
        _ => error,
    };

    let port = port.unwrap_or(HTTPS_PORT);
    ports.retain(|entry| entry["port"] != port);
    ports.push(json!({"port": port, "protocol": "TCP", "error": error}));
}
