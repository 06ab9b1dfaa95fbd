//! HTTP content negotiation (RFC 9110, 12).

use http::{HeaderMap, HeaderName, header};

/// Whether `Accept-Encoding` allows gzip, and does not prefer `identity`. Without the header it is false, as in nginx and Traefik.
pub fn prefers_gzip(headers: &HeaderMap) -> bool {
    let mut gzip = None;
    let mut identity = None;
    let mut others = 0.0;
    for (coding, weight) in members(headers, header::ACCEPT_ENCODING).map(weighted) {
        if coding.eq_ignore_ascii_case("gzip") {
            gzip = Some(weight);
        } else if coding.eq_ignore_ascii_case("identity") {
            identity = Some(weight);
        } else if coding == "*" {
            others = weight;
        }
    }

    let gzip = gzip.unwrap_or(others);
    gzip > 0.0 && gzip >= identity.unwrap_or(others)
}

/// Returns the members of a comma-separated list, from all lines of the header.
pub fn members(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers
        .get_all(name)
        .into_iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(str::trim)
}

/// Splits a member of `Accept` or `Accept-Encoding` into its value and its q-value. A malformed q-value counts as 0.
pub fn weighted(member: &str) -> (&str, f32) {
    let mut parts = member.split(';').map(str::trim);
    let value = parts.next().unwrap_or_default();
    let weight = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
    let parse = |weight: &str| weight.parse::<f32>().ok().filter(|weight| (0.0..=1.0).contains(weight)).unwrap_or(0.0);
    (value, weight.map_or(1.0, parse))
}
