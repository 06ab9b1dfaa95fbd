//! The annotations of other ingress controllers, and their effects here unless [`super::nginx`] reads them.

use ingress_config::Protocol;

use self::Effect::{AllowList, DenyList, Ignored, Protocols, Unenforceable, UnenforceableOnHost, UnenforceableUnless};

/// The meaning of an annotation.
#[derive(Debug, Clone, Copy)]
pub enum Effect {
    /// It does not restrict access, and is reported and skipped.
    Ignored,
    /// The value lists the only clients that are served.
    AllowList,
    /// The value lists clients that are not served.
    DenyList,
    /// Routes are served only with the protocols for which the function accepts the value.
    Protocols(fn(&str, Protocol) -> bool),
    /// It restricts access to the object's routes in a way that the proxy does not implement.
    Unenforceable,
    /// The same, except with this value.
    UnenforceableUnless(&'static str),
    /// It restricts access to the object's hosts, including the paths of other objects.
    UnenforceableOnHost,
}

/// Patterns for the keys that ingress controllers read.
const CONTROLLERS: &[&str] = &[
    // ingress-nginx, Traefik, AWS Load Balancer Controller, Azure Application Gateway and Caddy
    "*ingress.kubernetes.io/*",
    "kubernetes.io/ingress.allow-http",
    "traefik.frontend.*",
    "*nginx.org/*",
    "nginx.com/*",
    "*.f5.com/*",
    "*haproxy.org/*",
    "haproxy.com/*",
    "haproxy-ingress.github.io/*",
    "haproxy.router.openshift.io/*",
    "*konghq.com/*",
    "projectcontour.io/*",
    "k8s.apisix.apache.org/*",
    "higress.io/*",
    "zalando.org/skipper-*",
    "ingress.appscode.com/*",
    "ingress.cilium.io/*",
    "ingress.citrix.com/*",
    "ingress.pomerium.io/*",
    "k8s.ngrok.com/*",
    "*cloud.google.com/backend-config",
];

/// Patterns for the keys that ingress controllers also read from a backend Service.
const ON_SERVICES: &[&str] = &[
    "alb.ingress.kubernetes.io/*",
    "haproxy.org/*",
    "haproxy.com/*",
    "haproxy-ingress.github.io/*",
    "*konghq.com/*",
    "*cloud.google.com/backend-config",
];

/// The first pattern that matches a key decides its effect.
const EFFECTS: &[(&str, Effect)] = &[
    // Exemptions from rate limits
    ("*/limit-whitelist", Ignored),
    ("*/limit-allowlist", Ignored),
    ("*/rate-limit-whitelist", Ignored),
    // Tuning of ingress-nginx's authentication
    ("nginx.ingress.kubernetes.io/auth-cache-*", Ignored),
    ("nginx.ingress.kubernetes.io/auth-keepalive*", Ignored),
    ("nginx.ingress.kubernetes.io/auth-tls-error-page", Ignored),
    // Source IPs
    ("*/allowlist-source-range", AllowList),
    ("*/whitelist-source-range", AllowList),
    ("*/allow-list", AllowList),
    ("*/whitelist", AllowList),
    ("*/ip_allowlist", AllowList),
    ("*/ip_whitelist", AllowList),
    ("alb.ingress.kubernetes.io/inbound-cidrs", AllowList),
    ("*/denylist-source-range", DenyList),
    ("*/blacklist-source-range", DenyList),
    ("*/blocklist-source-range", DenyList),
    ("*/deny-list", DenyList),
    ("*/blacklist", DenyList),
    // Listeners
    ("*/router.entrypoints", Protocols(is_listed)),
    ("*/frontend-entry-points", Protocols(is_listed)),
    ("konghq.com/protocols", Protocols(is_listed)),
    ("alb.ingress.kubernetes.io/listen-ports", Protocols(is_listed)),
    ("*/router.tls", Protocols(|value, protocol| protocol == Protocol::Https || value == "false")),
    ("kubernetes.io/ingress.allow-http", Protocols(|value, protocol| protocol == Protocol::Https || value == "true")),
    ("alb.ingress.kubernetes.io/scheme", UnenforceableUnless("internet-facing")),
    ("*/use-private-ip", Unenforceable),
    ("*/listen-ports*", Unenforceable),
    ("*.entrypoints", Unenforceable),
    // Client certificates and other settings of a whole server
    ("*/auth-tls-*", UnenforceableOnHost),
    ("*/router.tls.options", UnenforceableOnHost),
    ("*/client-ca", UnenforceableOnHost),
    ("*/mutual-authentication", UnenforceableOnHost),
    ("*/appgw-ssl-profile", UnenforceableOnHost),
    ("*/server-snippet*", UnenforceableOnHost),
    ("projectcontour.io/tls-minimum-protocol-version", UnenforceableUnless("1.2")),
    // Authentication
    ("*auth*", Unenforceable),
    ("*jwt*", Unenforceable),
    ("*oidc*", Unenforceable),
    ("ingress.pomerium.io/*", Unenforceable),
    // Configuration and references that can contain any rule
    ("*snippet*", Unenforceable),
    ("*middleware*", Unenforceable),
    ("*plugin*", Unenforceable),
    ("*/config-*", Unenforceable),
    ("*/cr-backend", Unenforceable),
    ("*/backend-config", Unenforceable),
    ("*/policies", Unenforceable),
    ("*/skipper-filter", Unenforceable),
    ("*/skipper-routes", Unenforceable),
    ("konghq.com/override", Unenforceable),
    ("k8s.ngrok.com/modules", Unenforceable),
    ("k8s.ngrok.com/traffic-policy", Unenforceable),
    // Firewalls
    ("*modsecurity*", Unenforceable),
    ("*owasp*", Unenforceable),
    ("*waf*", Unenforceable),
    ("*/app-protect*", Unenforceable),
    ("*/security-group*", Unenforceable),
    ("*acl*", Unenforceable),
    // Conditions on requests
    ("*/conditions.*", Unenforceable),
    ("*/skipper-predicate", Unenforceable),
    ("*/http-allow-methods", Unenforceable),
    ("*/http-block-methods", Unenforceable),
    ("*/http-header-match*", Unenforceable),
    ("konghq.com/methods", Unenforceable),
    ("konghq.com/headers.*", Unenforceable),
    ("konghq.com/snis", Unenforceable),
    // Other kinds of lists, and client IPs from headers
    ("*allowlist*", Unenforceable),
    ("*whitelist*", Unenforceable),
    ("*denylist*", Unenforceable),
    ("*blacklist*", Unenforceable),
    ("*blocklist*", Unenforceable),
    ("*/block-*", Unenforceable),
    ("*/allowed-hosts", Unenforceable),
    ("*/src-ip-header", Unenforceable),
];

/// Returns `None` for an annotation that belongs to no ingress controller.
pub fn effect(key: &str) -> Option<Effect> {
    let key = key.to_ascii_lowercase();
    if !CONTROLLERS.iter().any(|pattern| matches(pattern, &key)) {
        return None;
    }
    Some(EFFECTS.iter().find(|(pattern, _)| matches(pattern, &key)).map_or(Ignored, |(_, effect)| *effect))
}

pub fn applies_to_services(key: &str) -> bool {
    ON_SERVICES.iter().any(|pattern| matches(pattern, key))
}

/// A pattern may start and end with `*`.
fn matches(pattern: &str, key: &str) -> bool {
    let literal = pattern.trim_matches('*');
    match (pattern.starts_with('*'), pattern.ends_with('*')) {
        (true, true) => key.contains(literal),
        (true, false) => key.ends_with(literal),
        (false, true) => key.starts_with(literal),
        (false, false) => key == literal,
    }
}

/// Whether a list names a protocol, or Traefik's conventional entry point for it. Any other entry point may be private.
fn is_listed(list: &str, protocol: Protocol) -> bool {
    let names: &[&str] = match protocol {
        Protocol::Http => &["http", "web", "grpc", "ws"],
        Protocol::Https => &["https", "websecure", "grpcs", "wss"],
        Protocol::Tls | Protocol::TlsPassthrough | Protocol::Tcp | Protocol::Udp => &[],
    };
    // The AWS Load Balancer Controller has the protocols as keys in JSON.
    list.split([',', '"']).any(|entry| names.contains(&entry.trim()))
}
