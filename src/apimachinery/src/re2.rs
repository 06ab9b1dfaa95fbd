//! Regular expressions in the RE2 syntax of Go, which CRD patterns and CEL use.
//!
//! The `regex` crate's syntax is close, but `\d`, `\w`, `\s` and `\b` cover all of Unicode, character classes have set
//! operators, and a stray `{`, `[` or `-` is an error. A pattern is rewritten to remove these differences.

use regex::{Error, Regex};

/// Compiles an RE2 pattern.
///
/// # Errors
/// Fails if the pattern is invalid, or compiles to more than 10 MiB.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    Regex::new(&translate(pattern))
}

/// Rewrites an RE2 pattern in the syntax of the `regex` crate.
pub fn translate(pattern: &str) -> String {
    let mut translator = Translator { rest: pattern, out: String::with_capacity(pattern.len()) };
    translator.pattern();
    translator.out
}

/// Copies whatever is invalid, so that the `regex` crate reports it.
struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl<'a> Translator<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    fn take_char(&mut self) -> Option<char> {
        let first = self.rest.chars().next()?;
        self.take(first.len_utf8());
        Some(first)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    /// Copies the input up to and including `end`, or all of it.
    fn copy_through(&mut self, end: &str) {
        let copied = self.take(self.rest.find(end).map_or(self.rest.len(), |at| at + end.len()));
        self.out.push_str(copied);
    }

    fn literal(&mut self, character: char) {
        self.out.push_str(&regex::escape(character.encode_utf8(&mut [0; 4])));
    }

    fn pattern(&mut self) {
        while !self.rest.is_empty() {
            if self.accept(r"\Q") {
                let quoted = self.take(self.rest.find(r"\E").unwrap_or(self.rest.len()));
                self.out.push_str(&regex::escape(quoted));
                self.accept(r"\E");
            } else if self.rest.starts_with(r"\b") || self.rest.starts_with(r"\B") {
                let boundary = self.take(2);
                self.out.extend(["(?-u:", boundary, ")"]);
            } else if !self.named_class() {
                match self.take_char() {
                    Some('\\') => self.escape(),
                    Some('[') => self.class(),
                    Some('{') if !starts_with_repetition(self.rest) => self.literal('{'),
                    other => self.out.extend(other),
                }
            }
        }
    }

    /// Translates a Perl or Unicode class, and returns whether there was one.
    fn named_class(&mut self) -> bool {
        const PERL: [(&str, &str); 6] = [
            (r"\d", "[0-9]"),
            (r"\D", "[^0-9]"),
            (r"\w", "[0-9A-Za-z_]"),
            (r"\W", "[^0-9A-Za-z_]"),
            (r"\s", r"[\t\n\f\r ]"),
            (r"\S", r"[^\t\n\f\r ]"),
        ];
        const UNICODE: [(&str, &str); 4] = [(r"\p{^", r"\P{"), (r"\P{^", r"\p{"), (r"\p{", r"\p{"), (r"\P{", r"\P{")];

        if let Some((_, class)) = PERL.into_iter().find(|(name, _)| self.accept(name)) {
            self.out.push_str(class);
        } else if let Some((_, start)) = UNICODE.into_iter().find(|(start, _)| self.accept(start)) {
            self.out.push_str(start);
            self.copy_through("}");
        } else if let Some(start) = [r"\p", r"\P"].into_iter().find(|start| self.accept(start)) {
            let name = self.take_char();
            self.out.extend(start.chars().chain(name));
        } else {
            return false;
        }
        true
    }

    /// Translates what follows a backslash.
    fn escape(&mut self) {
        // A single digit other than 0 would be a backreference.
        let digits = self.rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        if digits > 1 || self.rest.starts_with('0') {
            let code = u32::from_str_radix(self.take(digits), 8).unwrap_or_default();
            return self.literal(char::from_u32(code).unwrap_or_default());
        }

        if self.accept("x{") {
            self.out.push_str(r"\x{");
            return self.copy_through("}");
        }
        match self.take_char() {
            Some(other) if other.is_ascii() && !other.is_ascii_alphanumeric() => self.literal(other),
            other => self.out.extend(std::iter::once('\\').chain(other)),
        }
    }

    /// Translates what follows the `[` of a character class.
    fn class(&mut self) {
        let start = if self.accept("^") { "[^" } else { "[" };
        self.out.push_str(start);

        let mut is_first = true;
        while !self.rest.is_empty() {
            if !std::mem::take(&mut is_first) && self.accept("]") {
                return self.out.push(']');
            }

            if starts_with_posix_class(self.rest) {
                self.copy_through(":]");
            } else if !self.named_class() {
                self.class_char();
                if !self.rest.starts_with("-]") && self.accept("-") {
                    self.out.push('-');
                    self.class_char();
                }
            }
        }
    }

    fn class_char(&mut self) {
        match self.take_char() {
            Some('\\') => self.escape(),
            Some(other) => self.literal(other),
            None => {}
        }
    }
}

/// Returns whether the text after a `{` starts with `n}`, `n,}` or `n,m}`.
fn starts_with_repetition(text: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit();
    let rest = text.trim_start_matches(is_digit);
    rest.len() < text.len() && rest.strip_prefix(',').unwrap_or(rest).trim_start_matches(is_digit).starts_with('}')
}

fn starts_with_posix_class(text: &str) -> bool {
    let is_name = |character: char| character == '^' || character.is_ascii_lowercase();
    text.strip_prefix("[:").is_some_and(|name| name.trim_start_matches(is_name).starts_with(":]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            (r"^\d+$", "42", "٤٢"),
            (r"^\w{1,1000}$", "a_1", "é"),
            (r"^\S+$", "a\u{a0}b", "a b"),
            (r"\bé", "aé", " é"),
            (r"a\B", "ab", "aé"),
            (r"^[\w-.]+$", "a-b.c", "a/b"),
            (r"^[^\d\s]$", "٤", "4"),
            (r"^[[a]+$", "[a", "]"),
            (r"^[]a-]+$", "]-a", "b"),
            (r"^[a&&b~~]+$", "a&b~", "c"),
            (r"^[+--]+$", "+,-", "."),
            (r"^[[:alpha:][:digit:]]+$", "a1", ":"),
            (r"^[\x41-\x{43}\]]+$", "ABC]", "D"),
            (r"^{a}x{,2}y{2}$", "{a}x{,2}yy", "{a}xyy"),
            (r"^\Qa.b\E+\Q*", "a.bb*", "axb*"),
            (r"^\<\/\>\101$", "</>A", "/A"),
            (r"^\pL\p{^Greek}\P{^Greek}$", "éaα", "éαα"),
            (r"(?i)^(?P<name>a)\z", "A", "a\n"),
        ] {
            let regex = compile(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for pattern in ["(", "[a", "[]", "[a-", "[z-a]", r"\", r"(a)\1", "(?=a)", r"\p{Nope}", r"\p", r"\x{", "*a"] {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
    }
}
