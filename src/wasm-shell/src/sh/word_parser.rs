//! Parses words: quotes, escapes, parameters and command substitutions.

use super::{
    ast::{Modifier, ModifierOperator, Part, PartKind, Word, name_prefix},
    parser::{ParseError, Parsed, Parser, is_delimiter},
};

impl Parser<'_> {
    /// Parses a possibly empty word.
    pub fn word(&mut self) -> Parsed<Word> {
        let mut word = Vec::new();
        let is_home = |rest: &str| rest.chars().next().is_none_or(|next| next == '/' || is_delimiter(next));
        if self.rest.strip_prefix('~').is_some_and(is_home) {
            self.eat("~");
            let root = vec![Part::text(if self.rest.starts_with('/') { "" } else { "/" }, true)];
            let modifier = Some(Modifier { operator: ModifierOperator::Default, empty_is_unset: true, word: root });
            word.push(Part { kind: PartKind::Parameter { name: "HOME".to_owned(), modifier }, quoted: true });
        }

        self.parts(&mut word, false, is_delimiter)?;
        Ok(word)
    }

    /// Appends parts up to the first unescaped character that `is_end` accepts. `quoted` means within double quotes.
    fn parts(&mut self, word: &mut Word, quoted: bool, is_end: fn(char) -> bool) -> Parsed<()> {
        loop {
            if self.eat_continuation() {
                continue;
            }
            let Some(char) = self.next_char_if(|char| !is_end(char)) else { return Ok(()) };

            match char {
                '\\' => {
                    let escaped = self.next_char_if(|next| !quoted || "$`\"\\".contains(next) || is_end(next));
                    push_char(word, escaped.unwrap_or('\\'), true);
                }
                '\'' if !quoted => {
                    let (text, rest) = self.rest.split_once('\'').ok_or(ParseError::Incomplete)?;
                    word.push(Part::text(text, true));
                    self.rest = rest;
                }
                '"' => {
                    // An empty pair of quotes still makes a field.
                    word.extend(self.rest.starts_with('"').then(|| Part::text("", true)));
                    self.parts(word, true, |char| char == '"')?;
                    self.expect("\"")?;
                }
                '`' => return Err(ParseError::Unsupported("backquotes, unlike $(...),")),
                '$' => match self.expansion(quoted)? {
                    Some(kind) => word.push(Part { kind, quoted }),
                    None => push_char(word, '$', quoted),
                },
                _ => push_char(word, char, quoted),
            }
        }
    }

    /// Parses what follows a `$`. Returns `None` if the `$` is literal.
    fn expansion(&mut self, quoted: bool) -> Parsed<Option<PartKind>> {
        if self.rest.starts_with("((") {
            Err(ParseError::Unsupported("arithmetic expressions"))
        } else if self.rest.starts_with(['$', '!', '-']) {
            Err(ParseError::Unsupported("$$, $! and $-"))
        } else if !quoted && self.rest.starts_with('\'') {
            Err(ParseError::Unsupported("$'...' strings"))
        } else if self.eat("(") {
            let list = self.list()?;
            self.expect(")").map(|()| Some(PartKind::Substitution(list)))
        } else if self.eat("{") {
            self.nested(|parser| parser.braced_parameter(quoted)).map(Some)
        } else {
            Ok(self.parameter_name(1).map(|name| PartKind::Parameter { name, modifier: None }))
        }
    }

    fn braced_parameter(&mut self, quoted: bool) -> Parsed<PartKind> {
        const UNSUPPORTED: ParseError =
            ParseError::Unsupported("expansions other than ${x}, ${x:-y}, ${x:+y} and ${x:?y}");

        let name = self.parameter_name(usize::MAX).ok_or(UNSUPPORTED)?;
        if self.eat("}") {
            return Ok(PartKind::Parameter { name, modifier: None });
        }

        let empty_is_unset = self.eat(":");
        let operator = match self.next_char_if(|_| true).ok_or(ParseError::Incomplete)? {
            '-' => ModifierOperator::Default,
            '+' => ModifierOperator::Alternative,
            '?' => ModifierOperator::Required,
            _ => return Err(UNSUPPORTED),
        };
        let mut word = Vec::new();
        self.parts(&mut word, quoted, |char| char == '}')?;
        self.expect("}")?;
        Ok(PartKind::Parameter { name, modifier: Some(Modifier { operator, empty_is_unset, word }) })
    }

    fn parameter_name(&mut self, digits_max: usize) -> Option<String> {
        let length = match self.rest.chars().next()? {
            '?' | '#' | '@' | '*' => 1,
            '0'..='9' => self.rest.bytes().take(digits_max).take_while(u8::is_ascii_digit).count(),
            _ => name_prefix(self.rest).len(),
        };
        let (name, rest) = self.rest.split_at(length);
        self.rest = rest;
        (length > 0).then(|| name.to_owned())
    }

    fn next_char_if(&mut self, accept: impl Fn(char) -> bool) -> Option<char> {
        let char = self.rest.chars().next().filter(|char| accept(*char))?;
        self.rest = &self.rest[char.len_utf8()..];
        Some(char)
    }
}

fn push_char(word: &mut Word, char: char, quoted: bool) {
    match word.last_mut() {
        Some(Part { kind: PartKind::Text(text), quoted: last_quoted }) if *last_quoted == quoted => text.push(char),
        _ => word.push(Part::text(char, quoted)),
    }
}
