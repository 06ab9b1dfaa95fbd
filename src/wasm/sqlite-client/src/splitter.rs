//! Splits SQL into statements, by the rules of `sqlite3_complete`.
//!
//! That function scans a statement from its start on each call, which is quadratic for a long string literal with many
//! semicolons. This one keeps its state between lines.

use std::{iter, mem};

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Yields the words and punctuation of `sql`. Quoted text is represented by its opening quote.
pub fn tokens(mut sql: &str) -> impl Iterator<Item = &str> {
    let mut splitter = Splitter::default();
    iter::from_fn(move || {
        while !sql.is_empty() {
            let is_quoted = splitter.terminator.is_some();
            let token;
            (token, sql) = sql.split_at(splitter.scan(sql));
            if !is_quoted && !is_blank(token) {
                return Some(token);
            }
        }
        None
    })
}

/// Collects lines until they complete a statement.
#[derive(Default)]
pub struct Splitter {
    /// The text of the current statement.
    pending: String,
    /// The delimiter that ends the open quote or comment.
    terminator: Option<&'static str>,
    state: State,
}

/// The position in a statement. Only a trigger can contain semicolons, and it ends with `; END ;`.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Start,
    Plain,
    AfterExplain,
    AfterCreate,
    Trigger,
    TriggerAfterSemicolon,
    TriggerAfterEnd,
}

impl Splitter {
    /// Adds whole lines, and returns the statements that it completes.
    pub fn push(&mut self, line: &str) -> Vec<String> {
        let mut statements = Vec::new();
        let mut rest = line;
        while !rest.is_empty() {
            let was_started = self.state != State::Start;
            let (token, tail) = rest.split_at(self.scan(rest));
            rest = tail;

            // Comments and empty statements between two statements are dropped.
            if was_started || self.state != State::Start {
                self.pending.push_str(token);
            }
            if was_started && self.state == State::Start {
                statements.push(mem::take(&mut self.pending));
            }
        }
        statements
    }

    /// Whether no statement or comment is open.
    pub fn is_idle(&self) -> bool {
        self.state == State::Start && self.terminator.is_none()
    }

    /// Whether a string, a quoted name or a block comment is open.
    pub fn is_quoted(&self) -> bool {
        self.terminator.is_some_and(|terminator| terminator != "\n")
    }

    /// Removes and returns the incomplete statement.
    pub fn take_rest(&mut self) -> Option<String> {
        Some(mem::take(self).pending).filter(|rest| !rest.is_empty())
    }

    /// Consumes the first token of `text`, which is not empty, and returns its length.
    fn scan(&mut self, text: &str) -> usize {
        if let Some(terminator) = self.terminator {
            let Some(position) = text.find(terminator) else { return text.len() };
            self.terminator = None;
            return position + terminator.len();
        }

        let (length, terminator) = match text.as_bytes() {
            _ if text.starts_with(BYTE_ORDER_MARK) => (BYTE_ORDER_MARK.len(), None),
            [b'-', b'-', ..] => (2, Some("\n")),
            [b'/', b'*', ..] => (2, Some("*/")),
            [b'\'', ..] => (1, Some("'")),
            [b'"', ..] => (1, Some("\"")),
            [b'`', ..] => (1, Some("`")),
            [b'[', ..] => (1, Some("]")),
            _ => (text.bytes().take_while(is_identifier).count().max(1), None),
        };
        self.terminator = terminator;

        let token = &text[..length];
        if !is_blank(token) {
            self.state = self.state.after(token);
        }
        length
    }
}

impl State {
    fn after(self, token: &str) -> Self {
        let is = |keywords: &[&str]| keywords.iter().any(|keyword| keyword.eq_ignore_ascii_case(token));
        match self {
            // A semicolon in a trigger only ends a statement of its body.
            Self::Trigger | Self::TriggerAfterSemicolon if token == ";" => Self::TriggerAfterSemicolon,
            _ if token == ";" => Self::Start,
            // Any other END belongs to a CASE.
            Self::TriggerAfterSemicolon if is(&["END"]) => Self::TriggerAfterEnd,
            Self::Trigger | Self::TriggerAfterSemicolon | Self::TriggerAfterEnd => Self::Trigger,
            // A trigger starts with [EXPLAIN [QUERY PLAN]] CREATE [TEMP] TRIGGER.
            Self::Start if is(&["EXPLAIN"]) => Self::AfterExplain,
            Self::Start | Self::AfterExplain if is(&["CREATE"]) => Self::AfterCreate,
            Self::AfterExplain if !is(&["EXPLAIN", "TEMP", "TEMPORARY", "TRIGGER", "END"]) => Self::AfterExplain,
            Self::AfterCreate if is(&["TEMP", "TEMPORARY"]) => Self::AfterCreate,
            Self::AfterCreate if is(&["TRIGGER"]) => Self::Trigger,
            _ => Self::Plain,
        }
    }
}

/// Whether the token is white space or starts a comment.
fn is_blank(token: &str) -> bool {
    matches!(token, " " | "\t" | "\n" | "\r" | "\x0c" | BYTE_ORDER_MARK | "--" | "/*")
}

/// This includes every byte of a non-ASCII character, so a token never ends within one.
fn is_identifier(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use component_base::{Entropy, entropy::SeededEntropy};

    use super::*;

    fn is_complete(sql: &str) -> bool {
        let sql = CString::new(sql).unwrap();
        // SAFETY: The argument is a C string.
        unsafe { rusqlite::ffi::sqlite3_complete(sql.as_ptr()) != 0 }
    }

    #[test]
    fn semicolons_in_quotes_comments_and_triggers_do_not_split() {
        let trigger = "CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; END;";
        let mut splitter = Splitter::default();

        assert_eq!(splitter.push("; /* ; */ SELECT 1; SELECT 'a;\r\n"), ["SELECT 1;"]);
        assert_eq!(splitter.push(&format!("''b'; {trigger} -- ;\n")), ["SELECT 'a;\r\n''b';", trigger]);
        assert!(splitter.is_idle() && splitter.push("SELECT [;]").is_empty());
        assert_eq!(splitter.take_rest().as_deref(), Some("SELECT [;]"));
    }

    /// The splitters of the language adapters are tested with the same scripts.
    #[test]
    fn shared_scripts_are_split_into_their_statements() {
        let scripts: Vec<Vec<String>> = serde_json::from_str(include_str!("../testdata/statements.json")).unwrap();
        for statements in scripts {
            let mut splitter = Splitter::default();
            let mut found = splitter.push(&statements.join(";"));
            found.extend(splitter.take_rest());

            let found = Vec::from_iter(found.iter().map(|sql| sql.trim_end_matches(';')));
            assert_eq!(found, Vec::from_iter(statements.iter().map(|sql| sql.trim_start_matches(BYTE_ORDER_MARK))));
        }
    }

    #[test]
    fn random_input_is_split_where_sqlite_finds_it_complete() {
        #[rustfmt::skip]
        const FRAGMENTS: &[&str] = &[
            ";", ";", ";", " ", "\n", "\n", "\r\n", "'", "\"", "`", "[", "]", "--", "/*", "*/", "-", "/", "*", "é", "x$", "\x0b",
            "create ", "CREATE TRIGGER ", "temp ", "temporary ", "trigger ", "explain ", "end", "; END", "';'",
        ];

        for seed in 0..5000 {
            let mut choices = [0; 24];
            SeededEntropy::new(seed).fill(&mut choices);
            let text: String = choices.iter().map(|choice| FRAGMENTS[usize::from(*choice) % FRAGMENTS.len()]).collect();
            let text = format!("; {text}\n");

            let mut splitter = Splitter::default();
            let mut length = 0;
            for line in text.split_inclusive('\n') {
                for statement in splitter.push(line) {
                    assert!(text.contains(&statement) && is_complete(&statement), "seed {seed}: {statement:?}");
                    let mut ends = statement.rmatch_indices(';').skip(1);
                    assert!(!ends.any(|(end, _)| is_complete(&statement[..=end])), "seed {seed}: {statement:?}");
                }
                length += line.len();
                assert_eq!(splitter.is_idle(), is_complete(&text[..length]), "seed {seed}: {text:?}");
            }
        }
    }
}
