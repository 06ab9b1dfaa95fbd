//! Rewrites the links of an HTML document as it streams through the proxy.
//!
//! The scanner follows the HTML tokenizer far enough to tell attributes from text, comments and scripts. It buffers
//! only the beginning of a link, and copies all other bytes unchanged.

/// The attributes that hold a URL, each with the elements on which it does.
const LINK_ATTRIBUTES: &[(&str, &[&str])] = &[
    ("action", &["form"]),
    ("background", &["body"]),
    ("cite", &["blockquote", "del", "ins", "q"]),
    ("classid", &["object"]),
    ("codebase", &["applet", "object"]),
    ("data", &["object"]),
    ("formaction", &["button", "input"]),
    ("href", &["a", "area", "base", "link"]),
    ("icon", &["command"]),
    ("longdesc", &["frame", "iframe", "img"]),
    ("manifest", &["html"]),
    ("poster", &["video"]),
    ("profile", &["head"]),
    ("src", &["audio", "embed", "frame", "iframe", "img", "input", "script", "source", "video"]),
    ("usemap", &["img", "input", "object"]),
];
/// The elements whose content is not markup.
const RAW_TEXT: &[&str] = &["iframe", "noembed", "noframes", "script", "style", "textarea", "title", "xmp"];
/// Element and attribute names are truncated to this length, which exceeds that of all names above.
const NAME_MAX: usize = 16;
/// How much of a link is passed to the rewrite function.
const LINK_HEAD_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Text,
    /// After `<`.
    TagOpen,
    TagName,
    BeforeAttribute,
    AttributeName,
    AfterAttributeName,
    BeforeValue,
    /// In an attribute value, with its quote character if it has one.
    Value(Option<u8>),
    /// After `<!` and this many dashes.
    Declaration(u8),
    /// In a comment, after this many consecutive dashes.
    Comment(u8),
    /// In an end tag, a doctype or a processing instruction.
    UntilTagEnd,
    /// In a [`RAW_TEXT`] element, after this many bytes of its end tag.
    RawText(usize),
}

/// A streaming HTML rewriter. `F` returns the replacement for the beginning of a link, or `None` to keep it.
pub struct Rewriter<F> {
    rewrite: F,
    state: State,
    element: Vec<u8>,
    attribute: Vec<u8>,
    /// The buffered beginning of the current attribute value, if it is a link.
    link: Option<Vec<u8>>,
}

impl<F: Fn(&[u8]) -> Option<Vec<u8>>> Rewriter<F> {
    pub fn new(rewrite: F) -> Self {
        Self { rewrite, state: State::Text, element: Vec::new(), attribute: Vec::new(), link: None }
    }

    /// Processes the next part of the document, which may end anywhere.
    pub fn push(&mut self, input: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(input.len());
        for &byte in input {
            self.state = self.next_state(byte, &mut out);
            match &mut self.link {
                Some(link) if self.state != State::Value(Some(byte)) => link.push(byte),
                _ => out.push(byte),
            }
            if self.link.as_ref().is_some_and(|link| link.len() >= LINK_HEAD_MAX) {
                self.flush_link(&mut out);
            }
        }
        out
    }

    /// Returns the buffered bytes of a document that ends inside a link.
    pub fn finish(self) -> Vec<u8> {
        self.link.unwrap_or_default()
    }

    fn next_state(&mut self, byte: u8, out: &mut Vec<u8>) -> State {
        use State::*;

        let is_space = byte.is_ascii_whitespace();
        match (self.state, byte) {
            (Text | TagOpen, b'<') => TagOpen,
            (TagOpen, b'!') => Declaration(0),
            (TagOpen, b'/' | b'?') => UntilTagEnd,
            (TagOpen, _) if byte.is_ascii_alphabetic() => {
                self.element.clear();
                push_name(&mut self.element, byte);
                TagName
            }
            (Text | TagOpen, _) => Text,

            (Declaration(0), b'-') => Declaration(1),
            // The dashes that open a comment can also close it.
            (Declaration(_), b'-') => Comment(2),
            (Declaration(_) | UntilTagEnd | Comment(2), b'>') => Text,
            (Declaration(_) | UntilTagEnd, _) => UntilTagEnd,
            (Comment(dashes), b'-') => Comment(2.min(dashes + 1)),
            (Comment(_), _) => Comment(0),
            (RawText(matched), _) => self.in_raw_text(matched, byte),

            (Value(Some(quote)), _) if byte != quote => self.state,
            (Value(None), _) if byte != b'>' && !is_space => self.state,
            (Value(_), _) => {
                self.flush_link(out);
                if byte == b'>' { self.after_start_tag() } else { BeforeAttribute }
            }

            // All remaining states are inside a start tag.
            (_, b'>') => self.after_start_tag(),
            (BeforeValue, _) if is_space => BeforeValue,
            (BeforeValue, _) => {
                self.link = self.is_link().then(Vec::new);
                Value(matches!(byte, b'"' | b'\'').then_some(byte))
            }
            (AttributeName | AfterAttributeName, b'=') => BeforeValue,
            (AttributeName | AfterAttributeName, _) if is_space => AfterAttributeName,
            _ if is_space || byte == b'/' => BeforeAttribute,
            (TagName, _) => {
                push_name(&mut self.element, byte);
                TagName
            }
            (state, _) => {
                if state != AttributeName {
                    self.attribute.clear();
                }
                push_name(&mut self.attribute, byte);
                AttributeName
            }
        }
    }

    fn after_start_tag(&self) -> State {
        if contains(RAW_TEXT, &self.element) { State::RawText(0) } else { State::Text }
    }

    fn in_raw_text(&self, matched: usize, byte: u8) -> State {
        match b"</".iter().chain(&self.element).nth(matched) {
            Some(expected) if *expected == byte.to_ascii_lowercase() => State::RawText(matched + 1),
            None if byte == b'>' => State::Text,
            None if byte == b'/' || byte.is_ascii_whitespace() => State::UntilTagEnd,
            _ => State::RawText(usize::from(byte == b'<')),
        }
    }

    fn is_link(&self) -> bool {
        let mut attributes = LINK_ATTRIBUTES.iter();
        attributes.any(|(name, elements)| name.as_bytes() == self.attribute && contains(elements, &self.element))
    }

    fn flush_link(&mut self, out: &mut Vec<u8>) {
        if let Some(link) = self.link.take() {
            out.extend((self.rewrite)(&link).unwrap_or(link));
        }
    }
}

fn push_name(name: &mut Vec<u8>, byte: u8) {
    if name.len() < NAME_MAX {
        name.push(byte.to_ascii_lowercase());
    }
}

fn contains(names: &[&str], name: &[u8]) -> bool {
    names.iter().any(|candidate| candidate.as_bytes() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Marks each link with `@`, passing the document in parts of `size` bytes.
    fn mark_links(html: &str, size: usize) -> String {
        let mut rewriter = Rewriter::new(|link: &[u8]| Some([b"@", link].concat()));
        let mut out: Vec<u8> = html.as_bytes().chunks(size).flat_map(|part| rewriter.push(part)).collect();
        out.extend(rewriter.finish());
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn only_link_attributes_are_rewritten_wherever_the_input_is_split() {
        let long = format!("<img src=\"@{}\" longdesc=@/a>", "x".repeat(3 * LINK_HEAD_MAX));
        for expected in [
            r#"<!DOCTYPE html><a href="@/a">ü</a>"#,
            "<A\nHREF = '@/a' title='/b'><img hidden src=@/c alt=/d/><form action=\"@\"/>",
            r#"<a title='<a href="/a">' data-href="/b" href="@/c'>">"#,
            r#"<div href="/a"><a src="/b"> href="/c" 1 < 2 <<a href="@/d">"#,
            r#"<!-- > <a href="/a"> -- ---><a href="@/b"><!--><a href="@/c">"#,
            r#"<script src="@/a">'</scripts><a href="/b">'<</SCRIPT ><a href="@/c">"#,
            r#"<textarea><a href="/a"></textarea><a href="/unterminated"#,
            &long,
        ] {
            let html = expected.replace('@', "");
            for size in (1..=20).chain([html.len()]) {
                assert_eq!(mark_links(&html, size), expected, "in parts of {size}");
            }
        }
    }

    #[test]
    fn random_markup_changes_only_by_its_rewritten_links() {
        let tokens = ["<", ">", "<a ", "href", "=", "\"", "'", " ", "/", "<!--", "-->", "<script>", "</script", "x"];
        let mut seed = 1_u64;
        let mut random = |bound: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        };

        for _ in 0..2000 {
            let html: String = (0..40).map(|_| tokens[random(tokens.len())]).collect();
            let rewritten = mark_links(&html, html.len());
            assert_eq!(rewritten.replace('@', ""), html);
            assert_eq!(mark_links(&html, 1 + random(7)), rewritten);
        }
    }
}
