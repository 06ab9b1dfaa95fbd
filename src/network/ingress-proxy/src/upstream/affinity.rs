//! Session affinity by cookie.
//!
//! The value is the ID of a backend followed by the ID of an endpoint, in hex. Both are hashes of API objects, so all nodes agree
//! without sharing state. A session whose endpoint is deleted stays with its backend, such as a canary.

use http::{HeaderMap, HeaderValue, header};
use ingress_config::{CookieAffinity, ServiceBackend};
use sha2::{Digest, Sha256};

/// The number of hex digits of an ID.
const ID_DIGITS: usize = 16;

/// The key of a Service's endpoint IDs. Without it, a client could find an endpoint's IP by hashing the whole Pod CIDR.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct AffinityKey(u64);

impl AffinityKey {
    /// Derives the key from a value that clients do not know, such as the Service's UID.
    pub fn new(secret: &str) -> Self {
        Self(truncate(Sha256::new_with_prefix(secret)))
    }

    pub(super) fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

/// The affinity of one route.
pub struct Affinity {
    cookie: CookieAffinity,
    /// In the order of the route's backends. An invalid reference has no ID.
    backend_ids: Vec<Option<u64>>,
}

/// The affinity of one request.
pub struct Session<'a> {
    affinity: &'a Affinity,
    /// An index into the route's backends.
    pub backend: usize,
    /// The ID of the preferred endpoint and, after an attempt, of the one that was used.
    pub endpoint: Option<u64>,
    /// The endpoint ID in the client's cookie.
    received: Option<u64>,
    is_https: bool,
}

impl Affinity {
    pub fn new<'a>(cookie: &CookieAffinity, backends: impl Iterator<Item = Option<&'a ServiceBackend>>) -> Self {
        let id = |service: &ServiceBackend| truncate(Sha256::new_with_prefix(service.to_string()));
        Self { cookie: cookie.clone(), backend_ids: backends.map(|service| service.map(id)).collect() }
    }

    /// Continues the session of the first cookie that names one of the backends, or starts one on the backend from `pick`.
    pub fn session(&self, headers: &HeaderMap, pick: impl FnOnce() -> Option<usize>) -> Option<Session<'_>> {
        let cookies =
            headers.get_all(header::COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let (backend, received) = match cookies.filter_map(|cookie| self.parse(cookie)).next() {
            Some((backend, endpoint)) => (backend, Some(endpoint)),
            None => (pick()?, None),
        };

        // The proxy has set this header, which also covers TLS that a trusted proxy terminated.
        let is_https = headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        Some(Session { affinity: self, backend, endpoint: received, received, is_https })
    }

    /// Returns the index of the backend and the ID of the endpoint.
    fn parse(&self, cookie: &[u8]) -> Option<(usize, u64)> {
        let value = cookie.trim_ascii().strip_prefix(self.cookie.name.as_bytes())?.strip_prefix(b"=")?;
        let (backend, endpoint) = value.split_at_checked(ID_DIGITS)?;
        let backend = parse_id(backend)?;
        Some((self.backend_ids.iter().position(|id| *id == Some(backend))?, parse_id(endpoint)?))
    }
}

impl Session<'_> {
    /// Returns the `Set-Cookie` header, unless the client's cookie already names the endpoint that was used.
    pub fn set_cookie(&self) -> Option<HeaderValue> {
        let endpoint = self.endpoint.filter(|_| self.endpoint != self.received)?;
        let backend = (*self.affinity.backend_ids.get(self.backend)?)?;

        let CookieAffinity { name, attributes } = &self.affinity.cookie;
        let has_secure = attributes.split(';').any(|attribute| attribute.trim().eq_ignore_ascii_case("secure"));
        let secure = if self.is_https && !has_secure { "; Secure" } else { "" };
        format!("{name}={backend:0ID_DIGITS$x}{endpoint:0ID_DIGITS$x}{attributes}{secure}").try_into().ok()
    }
}

fn parse_id(digits: &[u8]) -> Option<u64> {
    let mut bytes = [0; ID_DIGITS / 2];
    hex::decode_to_slice(digits, &mut bytes).ok()?;
    Some(u64::from_be_bytes(bytes))
}

pub(super) fn truncate(hash: Sha256) -> u64 {
    u64::from_be_bytes(*hash.finalize().first_chunk().expect("SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn affinity(attributes: &str) -> Affinity {
        let cookie = CookieAffinity { name: "route".to_owned(), attributes: attributes.to_owned() };
        Affinity { cookie, backend_ids: vec![None, Some(1), Some(2)] }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn cookie_is_found_among_any_others(endpoint: u64, others in "(route=[0-9a-f]{0,31};|[!-:<-~\u{e9} ]{0,40};){0,4}") {
            let affinity = affinity("");
            let mut started = affinity.session(&HeaderMap::new(), || Some(2)).expect("a session");
            started.endpoint = Some(endpoint);
            let cookie = started.set_cookie().expect("a new cookie");
            let line = HeaderValue::try_from([others.as_bytes(), cookie.as_bytes()].concat()).expect("valid");

            let continued = affinity.session(&HeaderMap::from_iter([(header::COOKIE, line)]), || None).expect("a session");

            prop_assert_eq!((continued.backend, continued.endpoint, continued.set_cookie()), (2, Some(endpoint), None));
        }
    }

    #[test]
    fn cookie_is_secure_once_over_https() {
        let headers =
            HeaderMap::from_iter([("x-forwarded-proto".parse().expect("valid"), HeaderValue::from_static("https"))]);
        for attributes in ["; Path=/", "; Path=/; Secure"] {
            let affinity = affinity(attributes);
            let mut session = affinity.session(&headers, || Some(1)).expect("a session");
            session.endpoint = Some(0xab);

            assert_eq!(
                session.set_cookie().expect("a cookie"),
                "route=000000000000000100000000000000ab; Path=/; Secure"
            );
        }
    }
}
