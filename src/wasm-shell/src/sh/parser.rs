//! A recursive descent parser for commands. POSIX syntax that the shell lacks is recognized and rejected.

use super::ast::{
    AndOr, Command, CommandKind, Compound, List, OutputStream, Part, Pipeline, Redirect, RunIf, Word, assigned_name,
    is_name,
};

/// Maximum nesting of compound commands and expansions.
const DEPTH_MAX: usize = 32;
/// Reserved words that end a list.
const TERMINATORS: [&str; 7] = ["then", "elif", "else", "fi", "do", "done", "}"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    /// More input could complete the command.
    #[error("syntax error: unexpected end of file")]
    Incomplete,
    #[error("syntax error: unexpected {0:?}")]
    Unexpected(String),
    #[error("syntax error: {0} are not supported")]
    Unsupported(&'static str),
    #[error("syntax error: nested more than {DEPTH_MAX} levels deep")]
    TooDeep,
}

pub(super) type Parsed<T> = Result<T, ParseError>;

pub(super) struct Parser<'a> {
    pub rest: &'a str,
    depth: usize,
    /// Whether the source ends with a backslash and a newline.
    pub ends_with_continuation: bool,
}

pub(super) fn parse(source: &str) -> Parsed<List> {
    let mut parser = Parser { rest: source, depth: 0, ends_with_continuation: false };
    let list = parser.list()?;
    if parser.rest.is_empty() && !parser.ends_with_continuation { Ok(list) } else { Err(parser.unexpected()) }
}

/// Whether `char` ends an unquoted word.
pub(super) fn is_delimiter(char: char) -> bool {
    " \t\n;&|<>()".contains(char)
}

impl<'a> Parser<'a> {
    /// Parses commands up to a terminator, `)` or the end of the source.
    pub fn list(&mut self) -> Parsed<List> {
        self.nested(|parser| {
            let mut list = Vec::new();
            loop {
                parser.skip_newlines();
                if parser.rest.is_empty() || parser.rest.starts_with(')') || TERMINATORS.contains(&parser.token()) {
                    return Ok(list);
                }

                list.push(parser.and_or()?);
                if parser.rest.starts_with('&') {
                    return Err(ParseError::Unsupported("background jobs"));
                }
                if !parser.eat(";") && !parser.eat("\n") {
                    return Ok(list);
                }
            }
        })
    }

    pub fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.depth >= DEPTH_MAX {
            return Err(ParseError::TooDeep);
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    pub fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    pub fn expect(&mut self, prefix: &str) -> Parsed<()> {
        if self.eat(prefix) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub fn eat_continuation(&mut self) -> bool {
        let found = self.eat("\\\n");
        self.ends_with_continuation |= found && self.rest.is_empty();
        found
    }

    pub fn unexpected(&self) -> ParseError {
        match (self.token(), self.rest.chars().next()) {
            (_, None) => ParseError::Incomplete,
            ("", Some(char)) => ParseError::Unexpected(char.to_string()),
            (token, _) => ParseError::Unexpected(token.to_owned()),
        }
    }

    fn and_or(&mut self) -> Parsed<AndOr> {
        let mut pipelines = vec![(RunIf::Always, self.pipeline()?)];
        while let Some((_, run_if)) =
            [("&&", RunIf::Success), ("||", RunIf::Failure)].into_iter().find(|(operator, _)| self.eat(operator))
        {
            self.skip_newlines();
            pipelines.push((run_if, self.pipeline()?));
        }
        Ok(pipelines)
    }

    fn pipeline(&mut self) -> Parsed<Pipeline> {
        let negated = self.eat_keyword("!");
        let mut commands = vec![self.command()?];
        while !self.rest.starts_with("||") && self.eat("|") {
            self.skip_newlines();
            commands.push(self.command()?);
        }
        Ok(Pipeline { negated, commands })
    }

    fn command(&mut self) -> Parsed<Command> {
        let Some(compound) = self.compound()? else { return self.simple_command() };
        let mut redirects = Vec::new();
        while let Some(redirect) = self.redirect()? {
            redirects.push(redirect);
        }
        Ok(Command { kind: CommandKind::Compound(compound), redirects })
    }

    fn compound(&mut self) -> Parsed<Option<Compound>> {
        self.skip_blanks();
        if self.rest.starts_with("((") {
            return Err(ParseError::Unsupported("arithmetic expressions"));
        }
        if self.eat("(") {
            let list = self.nonempty_list()?;
            return self.expect(")").map(|()| Some(Compound::Subshell(list)));
        }

        let keyword = self.token();
        let parse: fn(&mut Self) -> Parsed<Compound> = match keyword {
            "{" => |parser| parser.list_until("}").map(Compound::Group),
            "if" => Self::if_clause,
            "for" => Self::for_clause,
            "while" => |parser| parser.while_clause(false),
            "until" => |parser| parser.while_clause(true),
            "case" => return Err(ParseError::Unsupported("case statements")),
            "function" => return Err(ParseError::Unsupported("functions")),
            "[[" => return Err(ParseError::Unsupported("[[ ]] tests")),
            _ if TERMINATORS.contains(&keyword) => return Err(self.unexpected()),
            _ => return Ok(None),
        };
        self.eat(keyword);
        parse(self).map(Some)
    }

    fn if_clause(&mut self) -> Parsed<Compound> {
        let mut branches = Vec::new();
        while branches.is_empty() || self.eat_keyword("elif") {
            branches.push((self.list_until("then")?, self.nonempty_list()?));
        }
        let otherwise = if self.eat_keyword("else") { self.nonempty_list()? } else { Vec::new() };
        self.expect_keyword("fi")?;
        Ok(Compound::If { branches, otherwise })
    }

    fn while_clause(&mut self, until: bool) -> Parsed<Compound> {
        Ok(Compound::While { until, condition: self.list_until("do")?, body: self.list_until("done")? })
    }

    fn for_clause(&mut self) -> Parsed<Compound> {
        self.skip_blanks();
        let name = Some(self.token()).filter(|name| is_name(name)).ok_or_else(|| self.unexpected())?;
        self.eat(name);
        self.skip_newlines();

        let mut words = Vec::new();
        if self.eat_keyword("in") {
            while let Some(word) = self.next_word()? {
                words.push(word);
            }
        } else {
            words.push(vec![Part::parameter("@", true)]);
        }

        self.eat(";");
        self.skip_newlines();
        self.expect_keyword("do")?;
        Ok(Compound::For { name: name.to_owned(), words, body: self.list_until("done")? })
    }

    fn simple_command(&mut self) -> Parsed<Command> {
        let (mut assignments, mut words, mut redirects) = (Vec::new(), Vec::new(), Vec::new());
        loop {
            if let Some(redirect) = self.redirect()? {
                redirects.push(redirect);
            } else if let Some(name) = assigned_name(self.rest).filter(|_| words.is_empty()) {
                self.rest = &self.rest[name.len() + 1..];
                assignments.push((name.to_owned(), self.word()?));
            } else if let Some(word) = self.next_word()? {
                words.push(word);
            } else {
                break;
            }
        }

        if words.len() == 1 && self.rest.starts_with("()") {
            return Err(ParseError::Unsupported("functions"));
        }
        if assignments.is_empty() && words.is_empty() && redirects.is_empty() {
            return Err(self.unexpected());
        }
        Ok(Command { kind: CommandKind::Simple { assignments, words }, redirects })
    }

    fn redirect(&mut self) -> Parsed<Option<Redirect>> {
        const DESCRIPTORS: ParseError = ParseError::Unsupported("redirections other than <, >, >>, 2>, 2>>, 2>&1, >&2");

        self.skip_blanks();
        let operator = self.rest.trim_start_matches(|char: char| char.is_ascii_digit());
        let descriptor = &self.rest[..self.rest.len() - operator.len()];
        if operator.starts_with("<<") {
            return Err(ParseError::Unsupported("here-documents"));
        }
        if ["<&", "<>", "&>"].iter().any(|prefix| operator.starts_with(prefix)) {
            return Err(DESCRIPTORS);
        }
        let Some(operator) = [">>", ">&", ">|", ">", "<"].into_iter().find(|known| operator.starts_with(known)) else {
            return Ok(None);
        };
        self.rest = &self.rest[descriptor.len() + operator.len()..];

        let output = |descriptor| match descriptor {
            "1" => Ok(OutputStream::Stdout),
            "2" => Ok(OutputStream::Stderr),
            _ => Err(DESCRIPTORS),
        };
        let stream = output(if descriptor.is_empty() { "1" } else { descriptor });
        Ok(Some(match (descriptor, operator) {
            ("" | "0", "<") => Redirect::Read(self.required_word()?),
            (_, "<") => return Err(DESCRIPTORS),
            (_, ">&") => {
                self.skip_blanks();
                let source = self.token();
                self.eat(source);
                Redirect::Duplicate { stream: stream?, source: output(source)? }
            }
            _ => Redirect::Write { stream: stream?, path: self.required_word()?, append: operator == ">>" },
        }))
    }

    fn next_word(&mut self) -> Parsed<Option<Word>> {
        self.skip_blanks();
        if self.rest.chars().next().is_none_or(is_delimiter) { Ok(None) } else { self.word().map(Some) }
    }

    fn required_word(&mut self) -> Parsed<Word> {
        self.next_word()?.ok_or_else(|| self.unexpected())
    }

    fn nonempty_list(&mut self) -> Parsed<List> {
        Some(self.list()?).filter(|list| !list.is_empty()).ok_or_else(|| self.unexpected())
    }

    fn list_until(&mut self, keyword: &str) -> Parsed<List> {
        let list = self.nonempty_list()?;
        self.expect_keyword(keyword).map(|()| list)
    }

    /// The raw text up to the next delimiter.
    fn token(&self) -> &'a str {
        self.rest.split(is_delimiter).next().unwrap_or_default()
    }

    fn eat_keyword(&mut self, keyword: &str) -> bool {
        self.skip_blanks();
        self.token() == keyword && self.eat(keyword)
    }

    fn expect_keyword(&mut self, keyword: &str) -> Parsed<()> {
        if self.eat_keyword(keyword) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Skips spaces, line continuations and a comment.
    fn skip_blanks(&mut self) {
        while self.eat(" ") || self.eat("\t") || self.eat_continuation() {}
        if self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|char| char != '\n');
        }
    }

    fn skip_newlines(&mut self) {
        self.skip_blanks();
        while self.eat("\n") {
            self.skip_blanks();
        }
    }
}
