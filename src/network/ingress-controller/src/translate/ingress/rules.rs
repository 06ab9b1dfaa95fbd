//! Compiles the paths and the default backend of an Ingress to routes.

use std::fmt::Write;

use ingress_config::{
    Backend, Host, InvalidRoute, Match, PathMatch, Redirect, Route, ServiceBackend, compile_regex, normalize_path,
};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, IngressBackend};
use kube::ResourceExt;

use super::{Ingress, lookahead, resolver, rule_host, solver};
use crate::{
    annotations::nginx,
    translate::{
        Problem, Translation, hosts,
        references::References,
        restricted_paths,
        table::{self, PathRank, Tier},
        traefik,
    },
};

/// A route of an Ingress for one host, with the facts that decide its precedence.
#[derive(Clone)]
pub struct Rule {
    pub host: Host,
    pub route: Route,
    pub tier: Tier,
    pub rank: PathRank,
    /// The path in the spec, for the rule that stands for it.
    pub written_path: Option<String>,
    /// Whether the redirect to HTTPS does not apply.
    pub stays_on_http: bool,
    /// Set for the rules that stem from a path.
    pub traefik_priority: Option<i64>,
    /// As in [`table::Protection`].
    pub yields_from: Option<PathRank>,
}

impl Rule {
    pub fn new(host: &Host, route: Route, tier: Tier, rank: PathRank) -> Self {
        Self {
            host: host.clone(),
            route,
            tier,
            rank,
            written_path: None,
            stays_on_http: false,
            traefik_priority: None,
            yields_from: None,
        }
    }

    fn written(host: &Host, route: Route, rank: PathRank, path: &str) -> Self {
        let rule = Self::new(host, route, Tier::Rule, rank);
        Self { written_path: Some(path.to_owned()), stays_on_http: solver::is_acme_path(path), ..rule }
    }
}

impl Ingress<'_> {
    /// Adds all routes. `is_regex_host` selects the hosts whose paths are regular expressions.
    pub(super) fn add_rules(
        &mut self,
        is_regex_host: impl Fn(&Host) -> bool,
        references: &References<'_>,
        output: &mut Translation,
    ) {
        for rule in self.spec.rules.iter().flatten() {
            let host = rule_host(rule);
            for entry in rule.http.iter().flat_map(|http| &http.paths) {
                let service = self.service(&entry.backend, references, output);
                if let Some(route) = solver::challenge_route(self, &host, entry, service.as_ref()) {
                    self.challenges.push((host.clone(), route));
                } else if !self.is_solver {
                    let first = self.rules.len();
                    self.add_path(&host, entry, service, is_regex_host(&host), output);

                    let priority = traefik::ingress_priority(self.object.annotations(), rule.host.as_deref(), entry);
                    // The others leave the requests of restricted routes alone, whatever the priorities.
                    let is_ranked = |rule: &&mut Rule| rule.written_path.is_some() || rule.yields_from.is_none();
                    for added in self.rules[first..].iter_mut().filter(is_ranked) {
                        added.traefik_priority = Some(priority);
                    }
                }
            }
            self.add_app_root(&host);
        }

        if let Some(backend) = &self.spec.default_backend {
            let service = self.service(backend, references, output);
            self.add_default_backend(service, output);
        }
        self.block_hosts(output);
    }

    fn service(
        &self,
        backend: &IngressBackend,
        references: &References<'_>,
        output: &mut Translation,
    ) -> Option<ServiceBackend> {
        let source = &self.owner.source;
        let protocol = resolver::traefik_protocol(source, backend, self.has_traefik_alias, references, output);
        let has_protocol = self.options.backend.protocol.or(protocol).is_some();

        let mut service = resolver::service_backend(source, backend, has_protocol, references, output)?;
        service.protocol = protocol.unwrap_or(service.protocol);
        Some(service)
    }

    fn add_path(
        &mut self,
        host: &Host,
        entry: &HTTPIngressPath,
        service: Option<ServiceBackend>,
        is_regex_host: bool,
        output: &mut Translation,
    ) {
        let value = entry.path.as_deref().unwrap_or_default();
        let is_exact = entry.path_type == "Exact";
        let pattern_prefix = restricted_paths::pattern_prefix(value);

        let matcher = self.object.annotations().get(traefik::PATH_MATCHER_ANNOTATION);
        if self.restricts_clients() && matcher.is_some_and(|matcher| matcher == "PathRegexp") {
            let cause = format!("the restricted path {value} needs Traefik's PathRegexp");
            output.warn(&self.owner.source, Problem::restriction(&cause));
            let (path, rank) = traefik::path_regex(value);
            self.add_rule(host, table::forbidden(matching(path)), rank);
            return;
        }

        let uses_regex = self.uses_regex(value);
        if uses_regex || is_regex_host {
            match regex(value, entry.path_type == "Prefix", uses_regex) {
                Ok(Match { path, excluded_path, .. }) => {
                    // A lookahead makes a path longer without making it more specific than its literal start.
                    let yields = excluded_path.is_some() && !self.restricts_clients();
                    let yields_from =
                        pattern_prefix.filter(|_| yields).map(|prefix| PathRank::Prefix(prefix.len() + 1));

                    let mut route = self.route(path, value, service, output);
                    route.matches.excluded_path = excluded_path;
                    let rule = Rule::written(host, route, PathRank::Prefix(value.len().max(1)), value);
                    self.rules.push(Rule { yields_from, ..rule });
                    return;
                }
                Err(error) if uses_regex => {
                    let hint = if value.contains(lookahead::START) { lookahead::HINT } else { "" };
                    self.block_prefix(
                        host,
                        pattern_prefix.unwrap_or(value),
                        &format!("the path has an {error}{hint}"),
                        output,
                    );
                    return;
                }
                // This Ingress did not mean the path as an expression.
                Err(_) => {}
            }
        }

        if let Some(prefix) = pattern_prefix.filter(|_| self.restricts_clients() && !is_exact) {
            let cause = format!("the restricted path {value} is a pattern, which needs {}use-regex", nginx::PREFIX);
            self.block_prefix(host, prefix, &cause, output);
            return;
        }

        let path = if is_exact { table::exact(value) } else { table::prefix(value) };
        if let Err(error) = (Route { matches: matching(path.clone()), ..Route::default() }).validate() {
            if self.restricts_clients() {
                let valid_start = value.split('%').next().unwrap_or_default();
                self.block_prefix(host, valid_start, &format!("the Ingress has an {error}"), output);
            } else {
                output.warn(&self.owner.source, Problem::unsupported(error));
            }
            return;
        }
        let rank = PathRank::of(&path);
        let route = self.route(path, value, service, output);
        self.rules.push(Rule::written(host, route.clone(), rank, value));
        if is_exact || value.is_empty() || value.ends_with('/') {
            return;
        }

        // ingress-nginx also matches `/admin.php` with `/admin`, and Traefik does so even for the type `Prefix`.
        let is_implementation_specific = entry.path_type == "ImplementationSpecific";
        if self.restricts_clients() {
            if is_implementation_specific || self.is_for_traefik {
                let (path, _) = restricted_paths::string_prefix(value);
                self.add_rule(host, Route { matches: matching(path), ..route }, rank);
            }
        } else if is_implementation_specific
            && self.has_string_prefixes
            && let Some(path) = restricted_paths::case_sensitive_prefix(value)
        {
            let rule = Rule::new(host, Route { matches: matching(path), ..route }, Tier::Rule, rank);
            self.rules.push(Rule { yields_from: Some(PathRank::Prefix(0)), ..rule });
        }
    }

    /// Whether the annotations make a path a regular expression.
    pub(super) fn uses_regex(&self, path: &str) -> bool {
        self.is_main() && (self.options.uses_regex || self.rewrites(path))
    }

    /// ingress-nginx does not rewrite a path that equals the target, so `rewrite-target: /` leaves `/` alone.
    fn rewrites(&self, path: &str) -> bool {
        let path = if path.is_empty() { "/" } else { path };
        self.options.rewrite.as_ref().is_some_and(|rewrite| rewrite.target != path) && !solver::is_acme_path(path)
    }

    fn block_prefix(&mut self, host: &Host, prefix: &str, cause: &str, output: &mut Translation) {
        output.warn(&self.owner.source, Problem::restriction(&format!("{cause}; it blocks {prefix}*")));
        let (path, rank) = restricted_paths::blocked_prefix(prefix);
        self.add_rule(host, table::forbidden(matching(path)), rank);
    }

    fn add_rule(&mut self, host: &Host, route: Route, rank: PathRank) {
        self.rules.push(Rule::new(host, route, Tier::Rule, rank));
    }

    /// Returns the route for the path that is spelled `written`.
    fn route(
        &self,
        path: PathMatch,
        written: &str,
        service: Option<ServiceBackend>,
        output: &mut Translation,
    ) -> Route {
        let mut route = self.forwarding_route(path, written, service);
        if solver::is_acme_path(written) {
            route.redirect = None;
            route.direct_response = None;
            route.response_headers.set.clear();
        } else if let Some(rewrite) = self.options.rewrite.as_ref().filter(|_| self.rewrites(written)) {
            rewrite.apply(&mut route);
        }
        self.checked(route, output)
    }

    fn forwarding_route(&self, path: PathMatch, written: &str, service: Option<ServiceBackend>) -> Route {
        let mut route = Route { matches: matching(path), ..self.options.route.clone() };
        route.source_filters.clone_from(&self.annotations.source_filters);
        route.rewrite.hostname = service.as_ref().and_then(|service| self.options.upstream_host(&service.name));
        route.backends = vec![self.backend(1, service)];

        if let Some(limit) = &mut route.rate_limit {
            limit.zone = self.owner.source.key.to_string();
        }
        if let Some(affinity) = route.affinity.as_mut().filter(|_| self.options.needs_cookie_path) {
            let is_literal = nginx::is_cookie_path(written) && restricted_paths::pattern_prefix(written).is_none();
            affinity.attributes.insert_str(0, &format!("; Path={}", if is_literal { written } else { "/" }));
        }
        route
    }

    /// Applies the annotations for backends. A canary's backends get those of the main Ingress instead.
    pub(super) fn backend(&self, weight: u32, mut service: Option<ServiceBackend>) -> Backend {
        if let Some(service) = service.as_mut().filter(|_| self.options.canary.is_none()) {
            self.options.backend.apply(service);
        }
        Backend::new(weight, service)
    }

    /// A route that cannot be served keeps its match, so that its requests do not reach a broader route.
    fn checked(&self, route: Route, output: &mut Translation) -> Route {
        if self.annotations.is_blocked() {
            return table::forbidden(route.matches);
        }
        let Err(error) = route.validate() else { return route };
        output.warn(
            &self.owner.source,
            Problem::invalid_annotation(&format!("the annotations do not fit a path: {error}")),
        );
        table::forbidden(route.matches)
    }

    fn add_app_root(&mut self, host: &Host) {
        let Some(route) = self.options.app_root.as_ref().filter(|_| !self.annotations.is_blocked()) else { return };
        let route = Route { source_filters: self.annotations.source_filters.clone(), ..route.clone() };
        // It precedes the Ingress's own exact match of `/`.
        self.rules.insert(0, Rule::new(host, route, Tier::Rule, PathRank::Exact));
    }

    fn add_default_backend(&mut self, service: Option<ServiceBackend>, output: &mut Translation) {
        let route = self.checked(self.forwarding_route(PathMatch::default(), "/", service), output);
        let rank = PathRank::of(&route.matches.path);
        let rule = |host: &Host, tier| Rule::new(host, route.clone(), tier, rank);

        // An alias gets the default backend with the other routes of its host.
        let own_hosts = self.hosts.iter().filter(|host| self.aliases.iter().all(|(alias, _)| alias != *host));
        self.rules.extend(own_hosts.map(|host| rule(host, Tier::DefaultBackend)));
        if self.hosts.insert(Host::Any) {
            self.rules.push(rule(&Host::Any, Tier::LastResort));
        }
    }

    /// Blocks the named hosts to which an unenforceable restriction applies as a whole. That includes a rule without
    /// paths, whose annotations NGINX applies to the paths of other Ingresses.
    fn block_hosts(&mut self, output: &mut Translation) {
        let authenticates = self.options.route.basic_auth.is_some() || self.options.route.external_auth.is_some();
        if self.annotations.unenforceable.is_empty() && !authenticates {
            return;
        }

        for rule in self.spec.rules.iter().flatten() {
            let host = rule_host(rule);
            if host != Host::Any && (self.annotations.blocks_hosts || rule.http.is_none()) {
                if self.annotations.unenforceable.is_empty() {
                    let cause = format!("the rule for {} has authentication and no paths", hosts::describe(&host));
                    output.warn(&self.owner.source, Problem::restriction(&cause));
                }
                let route = table::forbidden(Match::default());
                self.rules.push(Rule::new(&host, route, Tier::BlockedHost, PathRank::Exact));
            }
        }
    }

    /// Claims `www.HOST` for each `HOST` and the reverse, unless `has_rules` for it, and redirects its requests.
    pub(super) fn add_www_redirects(&mut self, has_rules: impl Fn(&Host) -> bool) {
        if !self.options.redirects_www || self.annotations.is_blocked() {
            return;
        }

        for host in self.spec.rules.iter().flatten().map(rule_host) {
            let Host::Exact(name) = host else { continue };
            let alias = www_alias(&name);
            if !has_rules(&alias) {
                let redirect =
                    Redirect { status_code: 308, scheme: None, hostname: Some(name), port: None, path: None };
                let route = Route { redirect: Some(redirect), ..Route::default() };
                let rule = Rule::new(&alias, route, Tier::Rule, PathRank::of(&PathMatch::default()));
                // The alias may have no certificate.
                self.rules.push(Rule { stays_on_http: true, ..rule });
                self.hosts.insert(alias);
            }
        }
    }
}

/// Returns `www.HOST` for `HOST`, and the reverse.
pub fn www_alias(name: &str) -> Host {
    Host::Exact(name.strip_prefix("www.").map_or_else(|| format!("www.{name}"), str::to_owned))
}

fn matching(path: PathMatch) -> Match {
    Match { path, ..Match::default() }
}

/// Returns the equivalent of nginx's `location ~* "^PATH"`. Unless the path `is_expression` or looks like one, its
/// punctuation is literal, so that a restriction on `/a+b` still covers that path.
fn regex(path: &str, is_prefix_type: bool, is_expression: bool) -> Result<Match, InvalidRoute> {
    let is_literal = restricted_paths::pattern_prefix(path).is_none();
    let normalized = normalize_path(path).filter(|_| is_literal);
    let path = normalized.as_deref().unwrap_or(path);

    // nginx matches the decoded path, and the proxy the encoded one.
    let mut pattern = String::new();
    for byte in path.bytes() {
        if is_literal && !is_expression && b"$).+]}".contains(&byte) {
            pattern.extend(['\\', char::from(byte)]);
        } else if byte.is_ascii_graphic() {
            pattern.push(char::from(byte));
        } else {
            write!(pattern, "%{byte:02X}").expect("writing to a String succeeds");
        }
    }

    let mut excluded_path = None;
    if let Some((included, excluded)) = lookahead::split(&pattern) {
        pattern = included;
        excluded_path = Some(format!("(?i){excluded}.*"));
    }
    excluded_path.as_deref().map(compile_regex).transpose()?;
    // An unbalanced pattern such as `a)|(b` is valid inside a group.
    compile_regex(&pattern)?;

    // The trailing slash of a `Prefix` is not significant.
    let pattern = match pattern.strip_suffix('/').filter(|rest| is_prefix_type && is_literal && !rest.is_empty()) {
        Some(directory) => format!("(?i){directory}(?:/.*)?"),
        None => format!("(?i)(?:{pattern}).*"),
    };
    compile_regex(&pattern)?;
    Ok(Match { excluded_path, ..matching(PathMatch::Regex(pattern)) })
}
