//! Request targets that nginx and Go accept and hyper rejects.
//!
//! `httparse` rejects invalid UTF-8. `http::Uri` rejects `<` and `>`, a backtick in the path, and `"` in the query. These bytes are
//! percent-encoded for hyper, and restored for an HTTP/1 backend. Spaces and control characters stay invalid, as in nginx and Go.

use bytes::Bytes;
use percent_encoding::percent_encode_byte;

const REJECTED_IN_PATH: &[u8] = b"<>`";
const REJECTED_IN_QUERY: &[u8] = b"<>\"";

/// A request extension with the path and query as the client sent them. It is present only if the URI has an escaped form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawTarget(pub Bytes);

impl RawTarget {
    /// Returns the client's spelling of `path`, or `path` itself if a filter has changed it.
    pub fn restore_path<'a>(&'a self, path: &'a str) -> &'a [u8] {
        restore(split_before(&self.0, b'?').0, REJECTED_IN_PATH, path)
    }

    /// Returns the client's spelling of `query`, or `query` itself if a filter has changed it.
    pub fn restore_query<'a>(&'a self, query: &'a str) -> &'a [u8] {
        restore(split_before(&self.0, b'?').1.get(1..).unwrap_or_default(), REJECTED_IN_QUERY, query)
    }
}

/// Escapes the target of a complete request line. Returns `None` if hyper needs no help with it.
pub fn escape_request_line(line: &[u8]) -> Option<(Vec<u8>, RawTarget)> {
    // Without an early exit, this compiles to vector instructions.
    if !line.iter().fold(false, |found, byte| found | matches!(byte, b'<' | b'>' | b'`' | b'"' | 0x80..)) {
        return None;
    }

    let start = memchr::memchr(b' ', line)? + 1;
    let origin = origin_length(split_before(&line[start..], b' ').0)?;
    let (prefix, rest) = line.split_at(start + origin);
    let (target, version) = split_before(rest, b' ');
    let (target, fragment) = split_before(target, b'#');
    let (path, query) = split_before(target, b'?');

    let mut escaped = prefix.to_vec();
    escape(path, REJECTED_IN_PATH, &mut escaped);
    escape(query, REJECTED_IN_QUERY, &mut escaped);
    escape(fragment, &[], &mut escaped);
    escaped.extend_from_slice(version);
    (escaped.len() > line.len()).then(|| (escaped, RawTarget(Bytes::copy_from_slice(target))))
}

/// The length of the scheme and authority, which only the absolute form has. Returns `None` if nothing follows them.
fn origin_length(target: &[u8]) -> Option<usize> {
    if target.starts_with(b"/") {
        return Some(0);
    }
    let authority = memchr::memmem::find(target, b"://")? + 3;
    Some(authority + memchr::memchr3(b'/', b'?', b'#', &target[authority..])?)
}

fn restore<'a>(raw: &'a [u8], rejected: &[u8], current: &'a str) -> &'a [u8] {
    let mut escaped = Vec::with_capacity(current.len());
    escape(raw, rejected, &mut escaped);
    if escaped == current.as_bytes() { raw } else { current.as_bytes() }
}

fn escape(raw: &[u8], rejected: &[u8], output: &mut Vec<u8>) {
    for chunk in raw.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            if rejected.contains(&byte) {
                output.extend_from_slice(percent_encode_byte(byte).as_bytes());
            } else {
                output.push(byte);
            }
        }
        output.extend(chunk.invalid().iter().flat_map(|byte| percent_encode_byte(*byte).bytes()));
    }
}

fn split_before(bytes: &[u8], delimiter: u8) -> (&[u8], &[u8]) {
    bytes.split_at(memchr::memchr(delimiter, bytes).unwrap_or(bytes.len()))
}

#[cfg(test)]
mod tests {
    use http::Uri;

    use super::*;

    /// It also detects a new version of `http` that rejects other bytes.
    #[test]
    fn exactly_the_rejected_bytes_are_escaped_and_restored() {
        for byte in (b'!'..=u8::MAX).filter(|byte| !matches!(byte, b'#' | 0x7f)) {
            for (origin, before) in [("", "/é"), ("", "/?é"), ("http://a", "/"), ("http://a", "/?")] {
                let raw = [before.as_bytes(), &[byte]].concat();
                let target = [origin.as_bytes(), &raw].concat();
                let escaped = escape_request_line(&[b"GET ", &target[..], b" HTTP/1.1\r\n"].concat());
                assert_eq!(escaped.is_some(), Uri::try_from(&target[..]).is_err(), "{}", target.escape_ascii());

                let Some((line, raw_target)) = escaped else { continue };
                let uri = Uri::try_from(line.split(|byte| *byte == b' ').nth(1).expect("a target")).expect("valid");
                let mut restored = vec![raw_target.restore_path(uri.path())];
                restored.extend(uri.query().map(|query| raw_target.restore_query(query)));
                assert_eq!(restored.join(&b'?'), raw);
            }
        }
    }

    #[test]
    fn rewritten_parts_are_not_restored() {
        let target = RawTarget(Bytes::from_static(b"/<a>?\"b\""));

        assert_eq!(target.restore_path("/new/%3Ca%3E"), b"/new/%3Ca%3E");
        assert_eq!(target.restore_query("c"), b"c");
    }
}
