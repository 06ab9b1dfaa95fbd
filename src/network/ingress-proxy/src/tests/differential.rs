//! Generated requests go through the proxy and through nginx to one backend, which must receive the same from both.
//!
//! [`Difference`] lists the exceptions.

use std::collections::BTreeSet;

use ingress_config::normalize_path;
use proptest::{
    collection::vec,
    prelude::*,
    sample::{select, subsequence},
    strategy::ValueTree,
    test_runner::TestRunner,
};

use super::{
    nginx::{LOCATIONS_HOST, Nginx, Recorded, Recorder, last_status},
    *,
};

const REQUESTS: usize = 600;
/// Targets with the rarer differences, which a seed may miss.
const EXAMPLES: [&str; 4] = ["/a#b", "/a ", "/a/..;/b", "/../a"];

/// Each character is one byte on the wire.
const TARGET_PARTS: &[&str] = &[
    "/",
    "/",
    "/",
    "/",
    "a",
    "a",
    "B",
    ".",
    "..",
    "%2e",
    "%2f",
    "%2F",
    "%5c",
    "%7e",
    "%25",
    "%20",
    "%C3%a9",
    "%0d%0a",
    "%3C",
    ";",
    ":",
    "@",
    "&",
    "=",
    "+",
    "*",
    "\\",
    "\"",
    "'",
    "<",
    ">",
    "`",
    "{",
    "}",
    "|",
    "^",
    "[",
    "]",
    "\u{c3}\u{a9}",
    "\u{e9}",
    "\u{ff}",
];
/// Each is invalid, or has a meaning, in some part of a target.
const RARE_TARGET_PARTS: &[&str] = &["%", "%zz", "%00", "?", "#", "\t", "\u{1}", "\u{7f}", " ", "/..;", "/..%2f"];
const HEADERS: &[&str] = &[
    "Accept: */*",
    "Authorization: Basic YTpi",
    "Cookie: a=1; b=\"2\"",
    "Range: bytes=0-1",
    "X-List: 1",
    "X-Empty:",
    "x-list:2",
    "X-Padded:   a  b  ",
    "X-Latin: \u{e9}\u{ff}",
    "X_Underscore: 1",
    "X.Dot: 1",
    "Keep-Alive: timeout=5",
    "TE: gzip",
    "TE: trailers",
    "Upgrade: other",
    "Connection: x-hop\r\nX-Hop: 1",
    "Proxy-Authorization: Basic YTpi",
    "Proxy: http://192.0.2.1",
    "X-Forwarded-For: 192.0.2.1",
    "Forwarded: for=192.0.2.1",
    "Expect: 100-Continue",
];
const BODY_PARTS: &[&str] = &["a", "\r\n", "0\r\n\r\n", "\0\u{ff}", "GET /<\"> HTTP/1.1\r\nHost: app.test\r\n\r\n"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    /// The proxy capitalizes header names, and groups repeated headers.
    HeaderSpelling,
    /// Each chooses between `Content-Length` and chunks itself.
    Framing,
    /// The proxy replaces the forwarded headers, and adds `Via` and `X-Request-ID`.
    ForwardedHeaders,
    /// The proxy removes `Proxy`, `Proxy-Authorization` and the headers that `Connection` names, and keeps `TE: trailers`.
    HopByHopHeaders,
    /// The proxy relays `Expect`, which nginx answers itself.
    Expect,
    /// nginx drops headers whose names have other characters than letters, digits and `-`.
    UnusualHeaderNames,
    /// The proxy drops a `#fragment`.
    Fragment,
    /// The proxy resolves `.` and `..` segments.
    DotSegments,
    /// The proxy rejects a path with a `..` that only some servers resolve.
    AmbiguousPath,
    /// The proxy rejects a request line with repeated spaces.
    RepeatedSpaces,
    /// nginx rejects a path that climbs above the root.
    PathAboveRoot,
}

const DIFFERENCES: usize = Difference::PathAboveRoot as usize + 1;

#[derive(Debug)]
struct Generated {
    target: String,
    wire: String,
}

fn samples<T>(strategy: impl Strategy<Value = T>) -> impl Iterator<Item = T> {
    let mut runner = TestRunner::deterministic();
    (0..REQUESTS).map(move |_| strategy.new_tree(&mut runner).expect("a value").current())
}

/// `HOST` in an absolute target stands for `host`.
fn get(host: &str, target: &str) -> String {
    format!("GET {} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n", target.replace("HOST", host))
}

fn target_text() -> impl Strategy<Value = String> {
    vec(prop_oneof![25 => select(TARGET_PARTS), 1 => select(RARE_TARGET_PARTS)], 0..8).prop_map(|parts| parts.concat())
}

fn requests() -> impl Strategy<Value = Generated> {
    let method = select(&["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "M-SEARCH"][..]);
    let origin = select(&["", "", "", "http://app.test"][..]);
    let target = (target_text(), prop::option::of(target_text()))
        .prop_map(|(path, query)| format!("/{path}{}", query.map(|query| format!("?{query}")).unwrap_or_default()));
    let headers = subsequence(HEADERS, 0..6);
    let body = prop::option::of((vec(select(BODY_PARTS), 0..5), any::<bool>()));

    (method, origin, target, prop::bool::weighted(0.8), headers, body).prop_map(
        |(method, origin, target, is_http11, headers, body)| {
            let version = u8::from(is_http11);
            let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
            let length = |text: &str| text.chars().count();
            let body = match body {
                None => "\r\n".to_owned(),
                Some((parts, true)) if is_http11 => {
                    let chunks: String =
                        parts.iter().map(|part| format!("{:X};a=b\r\n{part}\r\n", length(part))).collect();
                    format!("Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\nTrailer-Field: 1\r\n\r\n")
                }
                Some((parts, _)) => format!("Content-Length: {}\r\n\r\n{}", length(&parts.concat()), parts.concat()),
            };
            let wire = format!(
                "{method} {origin}{target} HTTP/1.{version}\r\nHost: {HOST}\r\nConnection: close\r\n{headers}{body}"
            );
            Generated { target, wire }
        },
    )
}

/// Removes the listed differences from two records of one request, and adds those that occurred to `seen`.
fn remove_differences(ours: &mut Recorded, theirs: &mut Recorded, seen: &mut BTreeSet<Difference>) {
    if let Some(fragment) = theirs.target.find('#') {
        theirs.target.truncate(fragment);
        seen.insert(Difference::Fragment);
    }

    if has_dot_segment(&theirs.target)
        && !has_dot_segment(&ours.target)
        && resolved(&ours.target) == resolved(&theirs.target)
    {
        theirs.target.clone_from(&ours.target);
        seen.insert(Difference::DotSegments);
    }

    let is_respelled =
        |name: &String| ours.headers.iter().any(|(our, _)| our != name && our.eq_ignore_ascii_case(name));
    if theirs.headers.iter().any(|(name, _)| is_respelled(name)) {
        seen.insert(Difference::HeaderSpelling);
    }
    for (name, _) in ours.headers.iter_mut().chain(&mut theirs.headers) {
        name.make_ascii_lowercase();
    }
    ours.headers.sort_by(|a, b| a.0.cmp(&b.0));
    theirs.headers.sort_by(|a, b| a.0.cmp(&b.0));

    let common: Vec<_> = ours.headers.iter().filter(|header| theirs.headers.contains(header)).cloned().collect();
    for (record, is_ours) in [(ours, true), (theirs, false)] {
        record.headers.retain(|header| {
            let difference = match (header.0.as_str(), is_ours) {
                _ if common.contains(header) => return true,
                ("content-length" | "transfer-encoding", _) => Difference::Framing,
                ("via" | "x-real-ip" | "x-request-id", true) | ("forwarded", false) => Difference::ForwardedHeaders,
                (name, _) if name.starts_with("x-forwarded-") => Difference::ForwardedHeaders,
                ("te", true) | ("proxy" | "proxy-authorization" | "x-hop", false) => Difference::HopByHopHeaders,
                ("expect", true) => Difference::Expect,
                (name, true) if name.contains(['_', '.']) => Difference::UnusualHeaderNames,
                _ => return true,
            };
            seen.insert(difference);
            false
        });
    }
}

fn has_dot_segment(target: &str) -> bool {
    let path = target.split('?').next().expect("a first part");
    path.split('/').any(|segment| matches!(segment.replace("%2e", ".").as_str(), "." | ".."))
}

/// The normalized path, and the query as it is.
fn resolved(target: &str) -> (Option<String>, &str) {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let escape = |character: char| match character {
        '<' | '>' | '`' | '\u{80}'.. => format!("%{:02X}", u32::from(character)),
        _ => character.to_string(),
    };
    (normalize_path(&path.chars().map(escape).collect::<String>()).map(String::from), query)
}

/// The path with the escapes of dots and separators decoded.
fn decoded_path(target: &str) -> String {
    let path = target.split(['?', '#']).next().expect("a first part").to_ascii_lowercase();
    path.replace("%2e", ".").replace("%2f", "/").replace("%5c", "\\")
}

fn has_parent_segment(target: &str) -> bool {
    decoded_path(target).split(['/', '\\']).any(|segment| segment.split(';').next() == Some(".."))
}

fn climbs_above_root(target: &str) -> bool {
    let depth = decoded_path(target).split('/').try_fold(0_usize, |depth, segment| match segment {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    });
    depth.is_none()
}

#[tokio::test]
async fn backend_receives_the_same_as_from_nginx() {
    test_support::require_tool!("nginx");
    let backend = Recorder::start().await;
    let proxy = Proxy::to(&[backend.address]).await;
    let nginx = Nginx::start(backend.address).await;
    let mut seen = BTreeSet::new();
    let mut compared = 0;
    let mut unlisted = Vec::new();

    let examples = EXAMPLES.map(|target| Generated { target: target.to_owned(), wire: get(HOST, target) });
    for Generated { target, wire } in samples(requests()).chain(examples) {
        let our_status = last_status(proxy.connect().await, &wire).await;
        let mut ours = backend.take();
        let their_status = last_status(nginx.connect().await, &wire).await;
        let mut theirs = backend.take();

        match (our_status, &mut ours[..], their_status, &mut theirs[..]) {
            (204, [ours], 204, [theirs]) => {
                remove_differences(ours, theirs, &mut seen);
                if ours != theirs {
                    unlisted.push(format!("{ours:?} instead of {theirs:?} for {wire:?}"));
                }
                compared += 1;
            }
            (400, [], 400, []) => {}
            (400, [], 204, [_]) if has_parent_segment(&target) => {
                seen.insert(Difference::AmbiguousPath);
            }
            (400, [], 204, [_]) if target.ends_with(' ') => {
                seen.insert(Difference::RepeatedSpaces);
            }
            (204, [_], 400, []) if climbs_above_root(&target) => {
                seen.insert(Difference::PathAboveRoot);
            }
            outcome => unlisted.push(format!("{outcome:?} for {wire:?}")),
        }
    }

    assert!(unlisted.is_empty(), "{}", unlisted.join("\n"));
    assert!(compared > REQUESTS / 2, "only {compared} requests reached the backend");
    assert_eq!(seen.len(), DIFFERENCES, "a listed difference no longer occurs: {seen:?}");
}

fn admin_spellings() -> impl Strategy<Value = String> {
    const SEPARATORS: &[&str] =
        &["/", "/", "/", "/", "//", "%2f", "%2F", "\\", "%5c", "/./", "/%2e/", ";/", "#/", "?/"];
    const SEGMENTS: &[&str] =
        &["a", "<", "\u{ff}", "", ".", "..", "..", "%2e%2E", ".%2e", "..;", "%252e%252e", "a%2fb", "a%3f", "a%23"];
    const NAMES: &[&str] = &["admin", "admin", "%61dmin", "admi%6E", "Admin", "%2561dmin"];

    let segments = || vec((select(SEGMENTS), select(SEPARATORS)), 0..4);
    let join = |segments: Vec<(&str, &str)>| segments.into_iter().flat_map(<[&str; 2]>::from).collect::<String>();
    (select(&["", "", "http://HOST"][..]), segments(), select(NAMES), select(SEPARATORS), segments()).prop_map(
        move |(origin, before, name, separator, after)| {
            format!("{origin}/{}{name}{separator}{}", join(before), join(after))
        },
    )
}

#[tokio::test]
async fn no_spelling_reaches_a_restricted_location() {
    test_support::require_tool!("nginx");
    let backend = Recorder::start().await;
    let nginx = Nginx::start(backend.address).await;
    let proxy = Proxy::to(&[backend.address]).await;
    let mut restricted = web_route();
    restricted["match"] = json!({"path": {"prefix": "/admin"}});
    restricted["sourceFilters"] = json!([{"allow": ["192.0.2.1"]}]);
    proxy.apply(http_host(json!([restricted, web_route()]))).await;

    let is_admin = async |target: &str| last_status(nginx.connect().await, &get(LOCATIONS_HOST, target)).await == 418;
    let mut attempts = 0;
    let mut forwarded = 0;

    for target in samples(admin_spellings()) {
        attempts += usize::from(is_admin(&target).await);
        last_status(proxy.connect().await, &get(HOST, &target)).await;

        for received in backend.take() {
            assert!(!is_admin(&received.target).await, "{target:?} was forwarded as {:?}", received.target);
            forwarded += 1;
        }
    }

    assert!(attempts > REQUESTS / 20 && forwarded > REQUESTS / 20, "{attempts} attempts, {forwarded} forwarded");
}
