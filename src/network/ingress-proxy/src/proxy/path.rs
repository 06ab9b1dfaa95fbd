//! The path that a backend gets, and the ways in which it may read it.

use std::borrow::Cow;

use ingress_config::{decode_path, normalize_path};

use super::ProxyError;

/// These bound the work for one request. A path that exceeds one is rejected.
const MAX_READINGS: usize = 256;
const MAX_READING_BYTES: usize = 128 * 1024;

/// The steps that servers and frameworks apply to a path, in any order and any number of times.
const STEPS: [fn(&str) -> Option<String>; 8] = [
    |path| path.contains(|character: char| character == '%' || !character.is_ascii()).then(|| decode_path(path)),
    |path| path.contains('%').then(|| decode_path(&path.replace("%2F", "%252F").replace("%2f", "%252F"))),
    |path| path.contains('\\').then(|| path.replace('\\', "/")),
    |path| path.contains("//").then(|| merge_slashes(path)),
    |path| path.contains("/.").then(|| remove_dot_segments(path)),
    |path| path.contains(';').then(|| remove_parameters(path)),
    |path| path.split_once(';').map(|(before, _)| before.to_owned()),
    // A decoded path is parsed as a URL again, or becomes a C string.
    |path| path.find(['?', '#']).into_iter().chain(path.find("%00")).min().map(|end| path[..end].to_owned()),
];

/// Resolves `.` and `..`, also if they are escaped, and changes nothing else. As in [`normalize_path`], `..` skips empty segments.
pub fn resolve_dot_segments(path: &str) -> Cow<'_, str> {
    let may_have_any = path.as_bytes().windows(2).any(|pair| matches!(pair, [b'/', b'.' | b'%']));
    if !may_have_any || path.split('/').all(|segment| dots(segment).is_none()) {
        return Cow::Borrowed(path);
    }

    let mut resolved = String::with_capacity(path.len());
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        match dots(segment) {
            None => resolved.extend(["/", segment]),
            Some(count) => {
                if count == 2 {
                    resolved.truncate(resolved.trim_end_matches('/').rfind('/').unwrap_or(0));
                }
                if segments.peek().is_none() {
                    resolved.push('/');
                }
            }
        }
    }
    Cow::Owned(resolved)
}

pub fn has_parent_segment(path: &str) -> bool {
    path.split('/').any(|segment| dots(segment) == Some(2))
}

/// Whether a path without dot segments is its only [reading](readings).
pub fn is_unambiguous(path: &str) -> bool {
    !path.as_bytes().windows(2).any(|pair| matches!(pair, [b'/', b'/'] | [_, b'%' | b';' | b'\\' | 0x7f..]))
}

/// Returns every path that a backend could take this one for, including itself.
pub fn readings(path: &str) -> Result<Vec<String>, ProxyError> {
    let mut readings = vec![path.to_owned()];
    readings.extend(normalize_path(path).map(Cow::into_owned));
    readings.extend(without_authority(path).map(str::to_owned));
    readings.dedup();

    let mut bytes = 0;
    let mut next = 0;
    while let Some(current) = readings.get(next).cloned() {
        next += 1;
        bytes += current.len();
        if readings.len() > MAX_READINGS || bytes > MAX_READING_BYTES {
            return Err(ProxyError::InvalidPath);
        }

        for reading in STEPS.iter().filter_map(|step| step(&current)) {
            if !readings.contains(&reading) {
                readings.push(reading);
            }
        }
    }
    Ok(readings)
}

/// The number of dots in a dot segment.
fn dots(segment: &str) -> Option<usize> {
    let after_dot = |text: &'_ str| ["%2e", "%2E", "."].iter().find(|dot| text.starts_with(**dot)).map(|dot| dot.len());
    let rest = &segment[after_dot(segment)?..];
    if rest.is_empty() { Some(1) } else { (after_dot(rest)? == rest.len()).then_some(2) }
}

/// A URL parser takes `//a/b` for the path `/b` on the host `a`. That of browsers and Node.js also does so for `/\a/b`.
fn without_authority(path: &str) -> Option<&str> {
    let authority = path.trim_start_matches(['/', '\\']);
    let has_authority = path.len() - authority.len() > 1;
    has_authority.then(|| authority.find(['/', '\\']).map_or("/", |start| &authority[start..]))
}

fn merge_slashes(path: &str) -> String {
    let mut characters: Vec<char> = path.chars().collect();
    characters.dedup_by(|next, previous| *next == '/' && *previous == '/');
    characters.into_iter().collect()
}

/// RFC 3986, 5.2.4, in which `..` also removes an empty segment.
fn remove_dot_segments(path: &str) -> String {
    let mut resolved = String::with_capacity(path.len());
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => resolved.truncate(resolved.rfind('/').unwrap_or(0)),
            _ => resolved.extend(["/", segment]),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        resolved.push('/');
    }
    resolved
}

fn remove_parameters(path: &str) -> String {
    path.split('/').filter_map(|segment| segment.split(';').next()).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    #[test]
    fn only_dot_segments_are_resolved() {
        for (path, expected) in [
            ("//a/.b/%2e%2e%2e/%7e", "//a/.b/%2e%2e%2e/%7e"),
            ("/a//%7e/./b/%2E./c", "/a//%7e/c"),
            ("/a/b//..", "/a/"),
            ("/../..", "/"),
        ] {
            assert_eq!(resolve_dot_segments(path), expected);
        }
    }

    #[test]
    fn work_for_one_path_is_bounded() {
        assert!(readings("/resize;w=1/https://a.test//b%2Fc%2520d%3Fe=%5C").is_ok());
        assert_eq!(readings(&format!("/%{}41", "25".repeat(4000))), Err(ProxyError::InvalidPath));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn resolved_path_selects_the_same_route(path in r"/(/|/|/|\.|\.\.|a|%2e|%2f|%61|\\|;|é){0,10}") {
            let resolved = resolve_dot_segments(&path);

            if let Some(normalized) = normalize_path(&path) {
                prop_assert_eq!(normalize_path(&resolved), Some(normalized));
            }
            prop_assert!(resolved.split('/').all(|segment| dots(segment).is_none()));
            if is_unambiguous(&resolved) {
                prop_assert_eq!(readings(&resolved), Ok(vec![resolved.to_string()]));
            }
        }
    }
}
