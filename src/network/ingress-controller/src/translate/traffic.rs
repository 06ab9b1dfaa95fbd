//! Converts the timeouts, retries, session persistence and mirrors of a route rule.

use apimachinery::duration::parse_go;
use ingress_config::{CookieAffinity, Mirror, PathMatch, Retry, ServiceBackend, Timeouts, parse_header_name};
use sha2::{Digest, Sha256};

use super::{Problem, source::Source};
use crate::api::route::{self as api, Fraction, MirrorFilter, SessionPersistence};

const DEFAULT_RETRIES: i64 = 1;
/// Bounds the load that one request can put on a failing backend.
const MAX_RETRIES: u32 = 32;
const DEFAULT_BACKOFF_MILLIS: u64 = 25;

pub fn convert_timeouts(timeouts: &api::Timeouts) -> Result<Timeouts, Problem> {
    timeouts.unsupported.check("timeouts").map_err(Problem::unsupported)?;
    Ok(Timeouts {
        request_millis: parse_millis("timeout", timeouts.request.as_deref())?,
        backend_request_millis: parse_millis("timeout", timeouts.backend_request.as_deref())?,
        ..Timeouts::default()
    })
}

pub fn convert_retry(retry: &api::Retry) -> Result<Retry, Problem> {
    retry.unsupported.check("retry").map_err(Problem::unsupported)?;
    let attempts = u32::try_from(retry.attempts.unwrap_or(DEFAULT_RETRIES)).ok().filter(|count| *count <= MAX_RETRIES);
    let error_status = |code: &i64| {
        let status = u16::try_from(*code).ok().filter(|status| (400..600).contains(status));
        status.ok_or_else(|| Problem::unsupported(format!("the status {code} cannot be retried")))
    };

    Ok(Retry {
        codes: retry.codes.iter().map(error_status).collect::<Result<_, _>>()?,
        attempts: attempts.ok_or_else(|| Problem::unsupported(format!("retry.attempts must be 0 to {MAX_RETRIES}")))?,
        backoff_millis: parse_millis("backoff", retry.backoff.as_deref())?.unwrap_or(DEFAULT_BACKOFF_MILLIS),
    })
}

/// Returns `None` if the reference is invalid or the share is zero.
pub fn convert_mirror(filter: &MirrorFilter, service: Option<ServiceBackend>) -> Result<Option<Mirror>, Problem> {
    filter.unsupported.check("requestMirror").map_err(Problem::unsupported)?;
    filter.backend_ref.unsupported.check("requestMirror.backendRef").map_err(Problem::unsupported)?;
    let (numerator, denominator) = match (filter.percent, &filter.fraction) {
        (percent, None) => (percent.unwrap_or(100), 100),
        (None, Some(Fraction { numerator, denominator })) => (*numerator, denominator.unwrap_or(100)),
        (Some(_), Some(_)) => return Err(Problem::unsupported("a mirror cannot have both percent and fraction")),
    };
    if denominator == 0 || numerator > denominator {
        return Err(Problem::unsupported(format!("invalid mirror fraction {numerator}/{denominator}")));
    }

    Ok(service.filter(|_| numerator > 0).map(|service| Mirror { service, numerator, denominator }))
}

/// Converts the settings of the rule at `index`. `path` is that of the rule's match, if it has only one.
pub fn convert_session(
    session: &SessionPersistence,
    source: &Source,
    index: usize,
    path: Option<&PathMatch>,
) -> Result<CookieAffinity, Problem> {
    session.unsupported.check("sessionPersistence").map_err(Problem::unsupported)?;
    session.cookie_config.unsupported.check("sessionPersistence.cookieConfig").map_err(Problem::unsupported)?;
    if let Some(other) = session.r#type.as_deref().filter(|name| *name != "Cookie") {
        return Err(Problem::unsupported(format!("the session persistence type {other} is not supported")));
    }

    // Rules must not share a session unless they name the same one.
    let default_name = || format!("session-{}", hex::encode(&Sha256::digest(format!("{source} {index}"))[..8]));
    let name = session.session_name.clone().unwrap_or_else(default_name);
    // Cookie names and header names are both tokens.
    parse_header_name(&name).map_err(|_| Problem::unsupported(format!("invalid sessionName {name:?}")))?;

    let timeout = parse_millis("timeout", session.absolute_timeout.as_deref())?;
    let lifetime = match (session.cookie_config.lifetime_type.as_deref().unwrap_or("Session"), timeout) {
        ("Session", None) => String::new(),
        ("Permanent", Some(millis)) => format!("; Max-Age={}", millis.div_ceil(1000)),
        // The proxy keeps no state for a session, so only the client can expire one.
        _ => return Err(Problem::unsupported("absoluteTimeout and the lifetimeType Permanent require each other")),
    };
    Ok(CookieAffinity { name, attributes: format!("; Path={}{lifetime}; HttpOnly", cookie_path(path)) })
}

/// Confines a cookie to a rule's path, if clients spell that path in only one way.
fn cookie_path(path: Option<&PathMatch>) -> &str {
    let is_plain = |path: &str| path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte));
    match path {
        Some(PathMatch::Exact(path) | PathMatch::Prefix(path)) if is_plain(path) => path,
        _ => "/",
    }
}

fn parse_millis(field: &str, duration: Option<&str>) -> Result<Option<u64>, Problem> {
    let Some(text) = duration else { return Ok(None) };
    let nanos = parse_go(text).and_then(|nanos| u64::try_from(nanos).ok());
    let nanos = nanos.ok_or_else(|| Problem::unsupported(format!("invalid {field} {text:?}")))?;
    Ok(Some(nanos.div_ceil(1_000_000)))
}
