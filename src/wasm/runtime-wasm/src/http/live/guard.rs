//! Keeps clients and other servers from using the part of the protocol that belongs to the runtime and the guest.

use http::{HeaderMap, HeaderName, header::SEC_WEBSOCKET_EXTENSIONS};

/// The starts of the names that only the runtime sends.
const RESERVED_PREFIXES: [&str; 3] = ["grip-", "meta-", "connection-id"];
const EVENTS_SUBTYPE: &[u8] = b"websocket-events";

/// Removes the reserved headers of a client's request. Returns `false` if the request claims to carry WebSocket events.
pub(super) fn admit(headers: &mut HeaderMap) -> bool {
    let mut reserved = Vec::new();
    for (name, value) in &*headers {
        // Frameworks join repeated headers, and parse a media type loosely.
        let is_events = |window: &[u8]| window.eq_ignore_ascii_case(EVENTS_SUBTYPE);
        if starts_with(name, "content-type") && value.as_bytes().windows(EVENTS_SUBTYPE.len()).any(is_events) {
            return false;
        }
        if RESERVED_PREFIXES.iter().any(|prefix| starts_with(name, prefix)) {
            reserved.push(name.clone());
        }
    }

    for name in reserved {
        headers.remove(name);
    }
    true
}

/// Takes an underscore for a hyphen, as CGI and WSGI do.
fn starts_with(name: &HeaderName, prefix: &str) -> bool {
    let name = name.as_str().bytes().map(|byte| if byte == b'_' { b'-' } else { byte });
    name.take(prefix.len()).eq(prefix.bytes())
}

/// Disarms the response to an outgoing request. If the guest passed it on, its sender could subscribe a client to any topic.
pub(crate) fn remove_instructions(headers: &mut HeaderMap) {
    headers.remove(grip::hold::HOLD);
    headers.remove(SEC_WEBSOCKET_EXTENSIONS);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn reserved_headers_are_removed_in_every_spelling() {
        let names = ["Meta-User", "meta_user", "Grip-Sig", "Connection-Id", "connection_id", "metadata", "connection"];
        let mut headers = headers(&names.map(|name| (name, "x")));

        assert!(admit(&mut headers));

        assert_eq!(headers, self::headers(&[("metadata", "x"), ("connection", "x")]));
    }

    #[test]
    fn forged_events_are_rejected() {
        for pairs in [
            &[("content-type", "application/websocket-events")][..],
            &[("content_type", "Application/WebSocket-Events; charset=utf-8")],
            &[("content-type", "text/plain"), ("content-type", "application/websocket-events")],
        ] {
            assert!(!admit(&mut headers(pairs)), "{pairs:?}");
        }
    }
}
