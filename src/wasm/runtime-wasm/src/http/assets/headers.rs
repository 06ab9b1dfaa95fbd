//! The request headers of RFC 9110 that select a representation and a part of it.

use std::ops::Range;

use http::{HeaderMap, header};
use images::assets::{Content, File};
use net_utils::negotiation::{members, prefers_gzip, weighted};

/// The part of a representation that a `Range` header selects.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// The header is ignored, because it is malformed or has several ranges.
    Whole,
    /// The range is within the representation, and not empty.
    Part(Range<u64>),
    Unsatisfiable,
}

/// Returns whether a browser is loading a page. Browsers send `Sec-Fetch-Mode` only over HTTPS and to localhost.
pub(super) fn is_navigation(headers: &HeaderMap) -> bool {
    if let Some(mode) = headers.get("sec-fetch-mode") {
        return mode == "navigate";
    }

    // Of equal weights the first wins, so `application/json, text/html` is not a navigation.
    let accepted = members(headers, header::ACCEPT).map(weighted);
    let (preferred, _) = accepted.fold(("", 0.0_f32), |best, next| if next.1 > best.1 { next } else { best });
    preferred.eq_ignore_ascii_case("text/html")
}

/// Returns the representation that `Accept-Encoding` prefers, and its `Content-Encoding`.
pub(super) fn negotiate<'a>(file: &'a File, headers: &HeaderMap) -> (&'a Content, Option<&'static str>) {
    match &file.gzip {
        Some(compressed) if prefers_gzip(headers) => (compressed, Some("gzip")),
        _ => (&file.identity, None),
    }
}

/// Applies the value of a `Range` header to a representation of `length` bytes.
pub(super) fn select_range(value: &str, length: u64) -> Selection {
    // A number that overflows is past the end of any file.
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u64::MAX))
    };
    let range = value.split_once('=').filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"));
    let Some((first, last)) = range.and_then(|(_, range)| range.trim().split_once('-')) else {
        return Selection::Whole;
    };

    let range = match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(length),
        (Some(first), None) if last.is_empty() => first..length,
        // A 206 response cannot describe the end of an empty file.
        (None, Some(suffix)) if first.is_empty() && length > 0 => length.saturating_sub(suffix)..length,
        _ => return Selection::Whole,
    };
    if range.is_empty() { Selection::Unsatisfiable } else { Selection::Part(range) }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::{Content, File, HeaderMap, Selection, is_navigation, negotiate, select_range};

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines.iter().map(|&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn encoding_follows_the_q_values() {
        let content = Content { offset: 0, length: 0, hash: String::new() };
        let gzip = Some(content.clone());
        let file = File { content_type: String::new(), identity: content, gzip };
        for (accepted, expected) in [
            ("", None),
            ("gzip, deflate, br", Some("gzip")),
            ("GZIP", Some("gzip")),
            ("br;q=0.5, gzip ; q=0.8", Some("gzip")),
            ("gzip;q=0", None),
            ("gzip;q=NaN", None),
            ("gzip;q=0.5, identity", None),
            ("*", Some("gzip")),
            ("*, gzip;q=0", None),
        ] {
            assert_eq!(negotiate(&file, &headers(&[("accept-encoding", accepted)])).1, expected, "{accepted}");
        }
    }

    #[test]
    fn navigation_is_detected_by_fetch_mode_or_else_by_accept() {
        assert!(is_navigation(&headers(&[("sec-fetch-mode", "navigate")])));
        assert!(is_navigation(&headers(&[("accept", "text/html,application/xhtml+xml,*/*;q=0.8")])));
        assert!(!is_navigation(&headers(&[("sec-fetch-mode", "cors"), ("accept", "text/html")])));
        for accept in ["*/*", "application/json, text/html", "text/html;q=0"] {
            assert!(!is_navigation(&headers(&[("accept", accept)])), "{accept}");
        }
    }

    #[test]
    fn range_is_clamped_rejected_or_ignored() {
        for (value, expected) in [
            ("bytes=2-", Selection::Part(2..10)),
            ("bytes=-3", Selection::Part(7..10)),
            ("bytes=-30", Selection::Part(0..10)),
            ("bytes=0-99999999999999999999999", Selection::Part(0..10)),
            ("bytes=10-", Selection::Unsatisfiable),
            ("bytes=-0", Selection::Unsatisfiable),
            ("bytes=0-1,3-4", Selection::Whole),
            ("bytes=+1-2", Selection::Whole),
            ("bytes=-", Selection::Whole),
            ("lines=1-2", Selection::Whole),
        ] {
            assert_eq!(select_range(value, 10), expected, "{value}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn range_selects_the_named_bytes_that_exist(first in 0..20_u64, last in 0..20_u64, length in 0..20_u64) {
            let named: Vec<u64> = (first..=last).filter(|offset| *offset < length).collect();
            let value = format!("bytes={first}-{last}");
            match select_range(&value, length) {
                Selection::Part(range) => prop_assert_eq!(Vec::from_iter(range), named),
                Selection::Unsatisfiable => prop_assert!(first <= last && named.is_empty()),
                Selection::Whole => prop_assert!(first > last),
            }
        }

        #[test]
        fn selected_range_is_within_the_file(value in "bytes=[0-9]{0,21}-[0-9, -]{0,21}", length in any::<u64>()) {
            if let Selection::Part(range) = select_range(&value, length) {
                prop_assert!(range.start < range.end && range.end <= length);
            }
        }
    }
}
