//! The forms of a path that routes are matched against.

use std::{borrow::Cow, fmt::Write};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

const INVISIBLE: &AsciiSet = &CONTROLS.add(b' ');

/// Normalizes a request's path, or a path that a route matches.
///
/// Escapes of unreserved characters are decoded, other escapes are upper-cased, non-ASCII bytes are escaped, repeated slashes are
/// merged, and dot segments are resolved. `%2F` stays encoded and does not separate segments.
///
/// Returns `None` for a relative path, a malformed escape or `%00`, and for a `..` that only some servers would resolve, as in
/// `..%2F`, `..\` and `..;`.
pub fn normalize_path(path: &str) -> Option<Cow<'_, str>> {
    let segments = path.strip_prefix('/')?;
    let needs_work = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | b'\\' | ..=b' ' | 0x7f..]);
    if !path.as_bytes().windows(2).any(needs_work) {
        return Some(Cow::Borrowed(path));
    }

    let mut normalized = String::with_capacity(path.len());
    let mut is_directory = false;
    for segment in segments.split('/') {
        let segment = normalize_escapes(segment)?;
        is_directory = matches!(segment.as_str(), "" | "." | "..");
        if segment == ".." {
            normalized.truncate(normalized.rfind('/').unwrap_or(0));
        } else if hides_parent_segment(&segment) {
            return None;
        } else if !is_directory {
            normalized.push('/');
            normalized.push_str(&segment);
        }
    }

    if is_directory {
        normalized.push('/');
    }
    Some(Cow::Owned(normalized))
}

/// Decodes a path once. Escapes of visible ASCII characters are decoded, all other bytes are escaped in upper case, and a malformed
/// escape is kept.
pub fn decode_path(path: &str) -> String {
    let decoded: Vec<u8> = percent_decode_str(path).collect();
    percent_encode(&decoded, INVISIBLE).to_string()
}

/// Converts a normalized path to nginx's `$uri`, in which `%2F` separates segments. It is decoded like [`decode_path`].
pub fn nginx_uri(normalized: &str) -> String {
    let with_slashes = normalized.replace("%2F", "/");
    decode_path(normalize_path(&with_slashes).as_deref().unwrap_or(&with_slashes))
}

fn normalize_escapes(segment: &str) -> Option<String> {
    let mut normalized = String::with_capacity(segment.len());
    let mut bytes = segment.bytes();
    while let Some(byte) = bytes.next() {
        let (byte, is_literal) = if byte == b'%' {
            let mut decoded = [0];
            hex::decode_to_slice([bytes.next()?, bytes.next()?], &mut decoded).ok()?;
            (decoded[0], decoded[0].is_ascii_alphanumeric() || b"-._~".contains(&decoded[0]))
        } else {
            (byte, byte.is_ascii_graphic() && byte != b'\\')
        };

        match byte {
            0 => return None,
            _ if is_literal => normalized.push(char::from(byte)),
            _ => write!(normalized, "%{byte:02X}").ok()?,
        }
    }
    Some(normalized)
}

fn hides_parent_segment(segment: &str) -> bool {
    let mut parts = segment.split("%2F").flat_map(|part| part.split("%5C"));
    parts.any(|part| part == ".." || part.starts_with("..;") || part.starts_with("..%3B"))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    #[test]
    fn paths_are_normalized_or_rejected() {
        let cases = [
            ("/", Some("/")),
            ("/.well-known/a..b/", Some("/.well-known/a..b/")),
            ("//a///b//", Some("/a/b/")),
            ("/a/./b/../c", Some("/a/c")),
            ("/a/b/..", Some("/a/")),
            ("/../../a", Some("/a")),
            ("/public/%2e%2E/%61dmin", Some("/admin")),
            ("/@scope%2fname/%252e%252e", Some("/@scope%2Fname/%252e%252e")),
            ("/café x\\y", Some("/caf%C3%A9%20x%5Cy")),
            ("/public/..%2fadmin", None),
            ("/public/..\\admin", None),
            ("/public/..;x/admin", None),
            ("/a%00", None),
            ("/100%", None),
            ("/%zz", None),
            ("*", None),
        ];

        for (path, expected) in cases {
            assert_eq!(normalize_path(path).as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn nginx_uri_is_decoded_once() {
        assert_eq!(nginx_uri("/%2Fa%2F.%2F%40b/%2561%0A"), "/a/@b/%61%0A");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn normalized_path_is_stable_and_has_no_parent_segment(path in r"/(/|/|\.|\.|a|%2e|%2f|%5c|%25|\\|;|%|2|é){0,10}") {
            if let Some(normalized) = normalize_path(&path) {
                prop_assert_eq!(normalize_path(&normalized), Some(normalized.clone()));
                let decoded = normalized.replace("%2F", "/").replace("%5C", "/");
                prop_assert!(decoded.split('/').all(|segment| segment.split(';').next() != Some("..")));
            }
        }
    }
}
