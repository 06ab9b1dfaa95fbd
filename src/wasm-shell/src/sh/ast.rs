//! The syntax tree, with the names of the POSIX shell grammar.

pub(super) type List = Vec<AndOr>;

/// Pipelines joined by `&&` and `||`.
pub(super) type AndOr = Vec<(RunIf, Pipeline)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunIf {
    Always,
    Success,
    Failure,
}

#[derive(Debug)]
pub(super) struct Pipeline {
    pub negated: bool,
    pub commands: Vec<Command>,
}

#[derive(Debug)]
pub(super) struct Command {
    pub kind: CommandKind,
    pub redirects: Vec<Redirect>,
}

#[derive(Debug)]
pub(super) enum CommandKind {
    Simple { assignments: Vec<(String, Word)>, words: Vec<Word> },
    Compound(Compound),
}

#[derive(Debug)]
pub(super) enum Compound {
    Group(List),
    Subshell(List),
    /// Each branch is a condition and a body.
    If {
        branches: Vec<(List, List)>,
        otherwise: List,
    },
    While {
        until: bool,
        condition: List,
        body: List,
    },
    For {
        name: String,
        words: Vec<Word>,
        body: List,
    },
}

#[derive(Debug)]
pub(super) enum Redirect {
    Read(Word),
    Write { stream: OutputStream, path: Word, append: bool },
    Duplicate { stream: OutputStream, source: OutputStream },
}

#[derive(Debug, Clone, Copy)]
pub(super) enum OutputStream {
    Stdout,
    Stderr,
}

pub(super) type Word = Vec<Part>;

#[derive(Debug)]
pub(super) struct Part {
    pub kind: PartKind,
    /// Whether field splitting and globbing are suppressed.
    pub quoted: bool,
}

#[derive(Debug)]
pub(super) enum PartKind {
    Text(String),
    Parameter { name: String, modifier: Option<Modifier> },
    Substitution(List),
}

/// The rest of `${name:-word}` and its relatives.
#[derive(Debug)]
pub(super) struct Modifier {
    pub operator: ModifierOperator,
    /// Whether the `:` is present.
    pub empty_is_unset: bool,
    pub word: Word,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum ModifierOperator {
    /// `-`
    Default,
    /// `+`
    Alternative,
    /// `?`
    Required,
}

impl Part {
    pub fn text(text: impl Into<String>, quoted: bool) -> Self {
        Self { kind: PartKind::Text(text.into()), quoted }
    }

    pub fn parameter(name: &str, quoted: bool) -> Self {
        Self { kind: PartKind::Parameter { name: name.to_owned(), modifier: None }, quoted }
    }
}

/// Returns the longest prefix of `text` that is a variable name.
pub(super) fn name_prefix(text: &str) -> &str {
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_').unwrap_or(text.len());
    if text.starts_with(|char: char| char.is_ascii_digit()) { "" } else { &text[..end] }
}

pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && name_prefix(text) == text
}

/// Returns the `NAME` of a string that starts with `NAME=`.
pub(super) fn assigned_name(text: &str) -> Option<&str> {
    Some(name_prefix(text)).filter(|name| !name.is_empty() && text[name.len()..].starts_with('='))
}
