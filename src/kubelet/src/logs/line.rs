//! Parsing of CRI log lines.

use jiff::Timestamp;

/// `<timestamp> <stream> <tags> <content>`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Line<'a> {
    /// The unparsed RFC 3339 timestamp.
    pub timestamp: &'a [u8],
    /// `stdout` or `stderr`.
    pub stream: &'a [u8],
    /// Whether this entry ends a line of output. A partial entry is continued by the next one.
    pub is_full: bool,
    /// The content, without the trailing newline.
    pub content: &'a [u8],
}

/// Parses a raw line. Returns `None` if it is not in CRI format.
pub(super) fn parse(raw: &[u8]) -> Option<Line<'_>> {
    let raw = raw.strip_suffix(b"\n").unwrap_or(raw);
    let (timestamp, rest) = split_at_space(raw)?;
    let (stream, rest) = split_at_space(rest)?;
    if stream != b"stdout" && stream != b"stderr" {
        return None;
    }
    // Tags are colon-separated. Only the first is defined so far.
    let (tags, content) = split_at_space(rest).unwrap_or((rest, &[]));
    let is_full = tags.split(|byte| *byte == b':').next() == Some(b"F");
    Some(Line { timestamp, stream, is_full, content })
}

impl Line<'_> {
    /// Parses the timestamp.
    pub(super) fn time(&self) -> Option<Timestamp> {
        std::str::from_utf8(self.timestamp).ok()?.parse().ok()
    }
}

fn split_at_space(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let space = text.iter().position(|byte| *byte == b' ')?;
    Some((&text[..space], &text[space + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cri_log_lines_are_parsed() {
        let line = parse(b"2026-11-24T02:30:00.5Z stdout F hello  world\n").expect("a line");
        assert_eq!((line.stream, line.is_full, line.content), (&b"stdout"[..], true, &b"hello  world"[..]));
        assert!(line.time().is_some());
        let line = parse(b"2026-11-24T02:30:00Z stderr P half").expect("a line");
        assert!(!line.is_full);
        let line = parse(b"2026-11-24T02:30:00Z stderr F \n").expect("an empty line");
        assert_eq!(line.content, b"");
        assert_eq!(parse(b"nonsense"), None);
        assert_eq!(parse(b"a b c d"), None);
    }
}
