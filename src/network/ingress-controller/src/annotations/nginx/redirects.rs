//! Redirects, HSTS and rewrites.

use apimachinery::names;
use ingress_config::{DirectResponse, Header, LocationRewrite, Match, PathMatch, PathModifier, Redirect, Route};

use super::{
    Invalid, Options, Reader, Resolver,
    reader::{blame, validate},
    url::{self, HOST_VARIABLES, Url},
};

const DEFAULT_HSTS_SECONDS: u32 = 365 * 24 * 60 * 60;
const SERVICE_VARIABLE: &str = "$service_name";

/// The hosts on which a setting takes effect. Each variant includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppliesTo {
    #[default]
    NoHost,
    /// Those that are listed in `spec.tls`.
    TlsHosts,
    /// Also those that get an automatic, local or wildcard certificate without being listed.
    CertifiedHosts,
    AllHosts,
}

/// The settings that depend on a host's certificate.
#[derive(Debug, Default)]
pub struct Https {
    pub redirect: AppliesTo,
    /// Whether `ssl-redirect` is explicitly false.
    pub is_redirect_disabled: bool,
    pub hsts: AppliesTo,
    pub hsts_header: String,
}

/// A `rewrite-target`.
#[derive(Debug, Default)]
pub struct Rewrite {
    /// As the user wrote it.
    pub target: String,
    path: Option<PathModifier>,
    /// nginx responds with a redirect if the target is a URL.
    redirect: Option<Redirect>,
}

impl Rewrite {
    /// Leaves a route that already redirects unchanged.
    pub fn apply(&self, route: &mut Route) {
        if route.redirect.is_none() && route.direct_response.is_none() {
            route.rewrite.path.clone_from(&self.path);
            route.redirect.clone_from(&self.redirect);
        }
    }
}

impl Options {
    pub(super) fn read_https(&mut self, reader: &Reader<'_>, has_nginx_defaults: bool) -> Result<(), Invalid> {
        let scope = |flag, when_set| match flag {
            Some(true) => when_set,
            None if has_nginx_defaults => AppliesTo::TlsHosts,
            _ => AppliesTo::NoHost,
        };

        let ssl_redirect = reader.flag("ssl-redirect")?;
        self.https.is_redirect_disabled = ssl_redirect == Some(false);
        self.https.redirect = scope(ssl_redirect, AppliesTo::CertifiedHosts);
        if reader.flag("force-ssl-redirect")? == Some(true) {
            self.https.redirect = AppliesTo::AllHosts;
        }

        self.https.hsts = scope(reader.flag("hsts")?, AppliesTo::AllHosts);
        if self.https.hsts != AppliesTo::NoHost {
            let header = &mut self.https.hsts_header;
            *header = format!("max-age={}", reader.number("hsts-max-age")?.unwrap_or(DEFAULT_HSTS_SECONDS));
            if reader.flag("hsts-include-subdomains")?.unwrap_or(true) {
                header.push_str("; includeSubDomains");
            }
            if reader.flag("hsts-preload")? == Some(true) {
                header.push_str("; preload");
            }
        }
        Ok(())
    }

    pub(super) fn read_rewrite(&mut self, reader: &Reader<'_>) -> Result<(), Invalid> {
        const NAME: &str = "rewrite-target";
        // Both are set despite an error, because they also select the paths that an invalid Ingress closes.
        let uses_regex = reader.flag("use-regex");
        self.uses_regex = !matches!(uses_regex, Ok(None | Some(false)));
        if let Some(target) = reader.string(NAME) {
            let rewrite = self.rewrite.insert(Rewrite { target: target.to_owned(), ..Rewrite::default() });
            match Url::parse(target) {
                Some(url) => rewrite.redirect = Some(redirect(NAME, &url, 302)?),
                None => rewrite.path = Some(substitution(NAME, target)?),
            }

            let mut route = with_regex();
            rewrite.apply(&mut route);
            validate(NAME, &route)?;
        }
        uses_regex?;
        Ok(())
    }

    pub(super) fn read_redirects(&mut self, reader: &Reader<'_>) -> Result<(), Invalid> {
        self.redirects_www = reader.flag("from-to-www-redirect")? == Some(true);

        let is_root = |path: &&str| url::is_local(path) && !path.contains('$');
        let root = reader.parse("app-root", "an absolute path", |path| Some(path).filter(is_root))?;
        self.app_root = root.filter(|path| *path != "/").map(|path| {
            let matches = Match { path: PathMatch::Exact("/".to_owned()), ..Match::default() };
            let mut route = Route { matches, ..Route::default() };
            redirect_to_fixed_url(&mut route, 302, path);
            route
        });

        // The second takes precedence.
        self.read_redirect(reader, "permanent-redirect", "permanent-redirect-code", 301)?;
        self.read_redirect(reader, "temporal-redirect", "temporal-redirect-code", 302)
    }

    fn read_redirect(
        &mut self,
        reader: &Reader<'_>,
        name: &'static str,
        code_name: &'static str,
        default_code: u16,
    ) -> Result<(), Invalid> {
        let Some(target) = reader.string(name) else { return Ok(()) };
        let codes = [("301", 301), ("302", 302), ("303", 303), ("307", 307), ("308", 308)];
        let code = reader.choice(code_name, &codes)?.unwrap_or(default_code);

        let mut route = with_regex();
        match Url::parse(target) {
            Some(url) if target.contains('$') => route.redirect = Some(redirect(name, &url, code)?),
            Some(_) => redirect_to_fixed_url(&mut route, code, target),
            None if url::is_local(target) && !target.contains('$') => redirect_to_fixed_url(&mut route, code, target),
            None => return Err(Invalid::new(name, format!("expected an HTTP URL, found {target:?}"))),
        }
        validate(name, &route)?;

        self.route.redirect = route.redirect;
        self.route.direct_response = route.direct_response;
        self.route.response_headers = route.response_headers;
        Ok(())
    }

    /// An unsupported value, such as a regular expression, has no effect.
    pub(super) fn read_location_rewrite(&mut self, reader: &Reader<'_>) {
        const FROM: &str = "proxy-redirect-from";
        const TO: &str = "proxy-redirect-to";
        // `default` replaces only the name of ingress-nginx's own upstream, which backends never get.
        let from = reader.string(FROM).filter(|from| !["off", "default"].contains(from));
        let to = reader.string(TO).filter(|to| *to != "off");
        let Some((from, to)) = from.zip(to) else { return };

        let location_rewrite = Some(LocationRewrite { from: from.to_owned(), to: to.to_owned() });
        let route = Route { location_rewrite, ..Route::default() };
        if from.starts_with('~') || route.validate().is_err() {
            reader.skip(FROM);
            reader.skip(TO);
        } else {
            self.route.location_rewrite = route.location_rewrite;
        }
    }

    /// A list with an unsupported name, such as a regular expression, has no effect.
    pub(super) fn read_server_aliases(&mut self, reader: &Reader<'_>) {
        const NAME: &str = "server-alias";
        let list = reader.string(NAME).unwrap_or_default().to_ascii_lowercase();
        let aliases = list.split([',', ' ', '\n']).filter(|alias| !alias.is_empty());

        let is_valid = |alias: &str| names::is_dns1123_subdomain(alias.strip_prefix("*.").unwrap_or(alias)).is_empty();
        if aliases.clone().all(is_valid) {
            self.server_aliases = aliases.map(str::to_owned).collect();
        } else {
            reader.skip(NAME);
        }
    }

    pub(super) fn read_upstream_headers(
        &mut self,
        reader: &Reader<'_>,
        resolver: &dyn Resolver,
    ) -> Result<(), Invalid> {
        if let Some(host) = reader.string("upstream-vhost").filter(|host| !HOST_VARIABLES.contains(host)) {
            let host = host.replace("$namespace", resolver.namespace());
            let mut route = Route::default();
            route.rewrite.hostname = Some(host.replace(SERVICE_VARIABLE, "service"));
            route.rewrite.hostname.iter().try_for_each(|host| reject_variables("upstream-vhost", host))?;
            validate("upstream-vhost", &route)?;
            self.upstream_host = Some(host);
        }

        if let Some(prefix) = reader.string("x-forwarded-prefix") {
            reject_variables("x-forwarded-prefix", prefix)?;
            blame("x-forwarded-prefix", ingress_config::parse_header_value(prefix))?;
            let header = Header { name: "X-Forwarded-Prefix".to_owned(), value: prefix.to_owned() };
            self.route.request_headers.set.push(header);
        }
        Ok(())
    }

    /// Returns the `Host` header for a Service, if it is not the client's.
    pub fn upstream_host(&self, service: &str) -> Option<String> {
        self.upstream_host.as_ref().map(|host| host.replace(SERVICE_VARIABLE, service))
    }
}

/// Returns a route on which a substitution can be validated before the paths are known.
fn with_regex() -> Route {
    Route { matches: Match { path: PathMatch::Regex("/.*".to_owned()), ..Match::default() }, ..Route::default() }
}

/// Unlike a [`Redirect`], this drops the request's query, as nginx's `return` does.
fn redirect_to_fixed_url(route: &mut Route, status_code: u16, location: &str) {
    route.direct_response = Some(DirectResponse { status_code, body: String::new() });
    route.response_headers.set.push(Header { name: "Location".to_owned(), value: location.to_owned() });
}

fn redirect(name: &'static str, url: &Url<'_>, status_code: u16) -> Result<Redirect, Invalid> {
    let path = match url.rest {
        "$request_uri" | "/$request_uri" | "$uri" | "$uri$is_args$args" => None,
        "" => Some(PathModifier::ReplaceFullPath("/".to_owned())),
        rest if rest.contains(['$', '?']) => Some(substitution(name, rest)?),
        rest => Some(PathModifier::ReplaceFullPath(rest.to_owned())),
    };
    Ok(Redirect {
        status_code,
        scheme: url.scheme.map(str::to_owned),
        hostname: url.host.clone(),
        port: url.port,
        path,
    })
}

/// Accepts `$1` to `$9` and `$uri`, also in braces, and no other variable.
fn substitution(name: &'static str, target: &str) -> Result<PathModifier, Invalid> {
    let template =
        (1..=9).fold(target.to_owned(), |text, group| text.replace(&format!("${{{group}}}"), &format!("${group}")));
    let continues_name = |rest: &str| rest.starts_with(|next: char| next.is_ascii_alphanumeric() || next == '_');

    let mut pieces = template.split('$');
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.strip_prefix("uri").filter(|rest| !continues_name(rest)).or(piece.strip_prefix("{uri}")) {
            Some(rest) => result.extend(["$0", rest]),
            None if piece.starts_with(|first| matches!(first, '1'..='9')) => result.extend(["$", piece]),
            None => return Err(Invalid::new(name, format!("{target:?} has a variable other than $1 to $9 and $uri"))),
        }
    }
    Ok(PathModifier::Substitute(result))
}

fn reject_variables(name: &'static str, value: &str) -> Result<(), Invalid> {
    if value.contains('$') { Err(Invalid::new(name, format!("{value:?} has an unsupported variable"))) } else { Ok(()) }
}
