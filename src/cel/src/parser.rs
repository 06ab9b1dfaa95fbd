//! A precedence-climbing parser that expands macros as it goes. Syntax errors match those of cel-go's ANTLR parser.

use std::sync::Arc;

use crate::{
    ast::{Entry, Expr, Field, Kind, operators},
    env::Macros,
    error::Issue,
    lexer::{self, Token, TokenKind},
    macros,
    nodes::NodeFactory,
    value::Value,
};

/// Maximum nesting depth of an expression.
const DEPTH_MAX: usize = 250;
/// Maximum length of an expression, in code points.
const SIZE_MAX: usize = 100_000;
const PRIMARIES: &str =
    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
const RESERVED: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "package",
    "namespace",
    "null",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// Whether `name` is a valid CEL identifier that is not reserved.
pub fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| c == '_' || c.is_ascii_alphabetic())
        && name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric())
        && !RESERVED.contains(&name)
}

/// Parses an expression. Also returns an exclusive upper bound of its node IDs.
///
/// # Errors
/// Returns all issues, in source order.
pub(crate) fn parse(text: &str, macros: Macros) -> Result<(Expr, u32), Vec<Issue>> {
    let size = text.chars().count();
    if size > SIZE_MAX {
        let message = format!("expression code point size exceeds limit: size: {size}, limit {SIZE_MAX}");
        return Err(vec![Issue::unlocated(message)]);
    }

    let (tokens, errors) = lexer::tokenize(text);
    let mut parser = Parser {
        text,
        tokens,
        position: 0,
        depth: 0,
        nodes: NodeFactory::new(),
        macros,
        issues: Vec::new(),
        stopped: false,
    };
    parser
        .issues
        .extend(errors.into_iter().map(|(offset, message)| Issue::new(offset, format!("Syntax error: {message}"))));

    let expr = parser.parse_all();
    if parser.nodes.is_truncated && !parser.stopped {
        return Err(vec![Issue::too_complex()]);
    }
    if parser.issues.is_empty() {
        return Ok((expr, parser.nodes.count()));
    }

    parser.issues.sort_by_key(|issue| issue.offset);
    Err(parser.issues)
}

struct Parser<'a> {
    text: &'a str,
    tokens: Vec<Token<'a>>,
    position: usize,
    depth: usize,
    nodes: NodeFactory,
    macros: Macros,
    issues: Vec<Issue>,
    /// Whether a syntax error has ended parsing. Further errors would only be noise.
    stopped: bool,
}

impl<'a> Parser<'a> {
    fn token(&self) -> Option<&Token<'a>> {
        self.tokens.get(self.position)
    }

    fn is_symbol(&self, ahead: usize, symbol: &str) -> bool {
        self.tokens
            .get(self.position + ahead)
            .is_some_and(|token| token.kind == TokenKind::Symbol && token.text == symbol)
    }

    fn is_name(&self, ahead: usize) -> bool {
        self.tokens.get(self.position + ahead).is_some_and(|token| token.kind == TokenKind::Name)
    }

    fn current_offset(&self) -> u32 {
        let offset = self.token().map_or(self.text.len(), |token| token.offset);
        u32::try_from(offset).unwrap_or(u32::MAX)
    }

    fn accept(&mut self, symbol: &str) -> bool {
        let matched = !self.stopped && self.is_symbol(0, symbol);
        self.position += usize::from(matched);
        matched
    }

    fn placeholder(&mut self) -> Expr {
        let offset = self.current_offset();
        self.nodes.node(offset, Kind::Literal(Value::Null))
    }

    fn report(&mut self, offset: u32, message: impl Into<String>) -> Expr {
        self.issues.push(Issue::new(offset as usize, message.into()));
        self.nodes.node(offset, Kind::Literal(Value::Null))
    }

    /// Reports a syntax error and skips the rest of the input.
    fn syntax_error(&mut self, message: &str) -> Expr {
        let offset = self.current_offset();
        if !self.stopped {
            self.stopped = true;
            self.report(offset, format!("Syntax error: {message}"));
        }
        self.position = self.tokens.len();
        self.placeholder()
    }

    fn current_text(&self) -> String {
        self.token().map_or("<EOF>", |token| token.text).to_owned()
    }

    fn expect(&mut self, symbol: &str) {
        if self.stopped || self.accept(symbol) {
            return;
        }

        let current_text = self.current_text();
        let can_follow = self.token().is_none()
            || [")", "]", "}", ",", ":", "?", "."].iter().any(|symbol| self.is_symbol(0, symbol))
            || self
                .token()
                .is_some_and(|token| token.kind == TokenKind::Symbol && operators::binary(token.text).is_some());

        if self.is_symbol(1, symbol) {
            self.syntax_error(&format!("extraneous input '{current_text}' expecting '{symbol}'"));
        } else if can_follow {
            self.syntax_error(&format!("missing '{symbol}' at '{current_text}'"));
        } else {
            self.syntax_error(&format!("mismatched input '{current_text}' expecting '{symbol}'"));
        }
    }

    fn parse_all(&mut self) -> Expr {
        let expr = self.expression();
        if !self.stopped && self.position < self.tokens.len() {
            let category = if self.position + 1 == self.tokens.len() { "extraneous" } else { "mismatched" };
            let current_text = self.current_text();
            self.syntax_error(&format!("{category} input '{current_text}' expecting <EOF>"));
        }
        expr
    }

    /// Runs `parse_inner` with the depth increased by `levels`, unless this exceeds the recursion limit.
    fn nested(&mut self, levels: usize, parse_inner: impl FnOnce(&mut Self) -> Expr) -> Expr {
        if self.depth + levels > DEPTH_MAX {
            if !self.stopped {
                self.stopped = true;
                self.issues.push(Issue::unlocated(format!("expression recursion limit exceeded: {DEPTH_MAX}")));
            }
            self.position = self.tokens.len();
            return self.placeholder();
        }

        self.depth += levels;
        let expr = parse_inner(self);
        self.depth -= levels;
        expr
    }

    fn expression(&mut self) -> Expr {
        self.nested(1, |parser| {
            let condition = parser.binary(1);
            let offset = parser.current_offset();
            if !parser.accept("?") {
                return condition;
            }
            let if_true = parser.binary(1);
            parser.expect(":");
            let if_false = parser.expression();
            parser.nodes.call(offset, operators::CONDITIONAL, None, vec![condition, if_true, if_false])
        })
    }

    /// Parses binary operators with a precedence of at least `min_precedence`.
    fn binary(&mut self, min_precedence: u8) -> Expr {
        let mut left = self.unary();
        let mut chain_length = 0;
        loop {
            let symbol =
                self.token().filter(|token| !self.stopped && token.kind == TokenKind::Symbol).map(|token| token.text);
            let Some((function, precedence)) =
                symbol.and_then(operators::binary).filter(|(_, precedence)| *precedence >= min_precedence)
            else {
                return left;
            };

            let offset = self.current_offset();
            if precedence <= 2 {
                left = self.logical_chain(left, function, precedence);
                continue;
            }

            self.position += 1;
            let right = self.binary(precedence + 1);
            chain_length += 1;
            if self.depth + chain_length > DEPTH_MAX {
                return self.nested(chain_length, |_| left);
            }
            left = self.nodes.call(offset, function, None, vec![left, right]);
        }
    }

    /// Parses a chain of one logical operator into a balanced tree.
    fn logical_chain(&mut self, first: Expr, function: &str, precedence: u8) -> Expr {
        let symbol = if precedence == 1 { "||" } else { "&&" };
        let (mut terms, mut offsets) = (vec![first], Vec::new());
        loop {
            let offset = self.current_offset();
            if !self.accept(symbol) {
                break;
            }
            offsets.push(offset);
            let term = self.binary(precedence + 1);
            terms.push(term);
        }

        let mut terms: Vec<Option<Expr>> = terms.into_iter().map(Some).collect();
        self.balance(&mut terms, &offsets, function)
    }

    fn balance(&mut self, terms: &mut [Option<Expr>], offsets: &[u32], function: &str) -> Expr {
        if let [term] = terms {
            return term.take().unwrap_or_else(|| self.placeholder());
        }
        let middle = offsets.len() / 2;
        let (left, right) = terms.split_at_mut(middle + 1);
        let left = self.balance(left, &offsets[..middle], function);
        let right = self.balance(right, &offsets[middle + 1..], function);
        self.nodes.call(offsets[middle], function, None, vec![left, right])
    }

    fn unary(&mut self) -> Expr {
        let offset = self.current_offset();
        for (symbol, function) in [("!", operators::NOT), ("-", operators::NEGATE)] {
            // A minus sign before a number is part of the literal.
            let is_sign = symbol == "-"
                && self
                    .tokens
                    .get(self.position + 1)
                    .is_some_and(|token| matches!(token.kind, TokenKind::Int | TokenKind::Double));
            if is_sign || !self.accept(symbol) {
                continue;
            }

            let mut times = 1;
            while self.accept(symbol) {
                times += 1;
            }
            let operand = self.member();
            return if times % 2 == 0 { operand } else { self.nodes.call(offset, function, None, vec![operand]) };
        }

        self.member()
    }

    fn member(&mut self) -> Expr {
        let mut expr = self.primary();
        let mut chain_length = 0;
        loop {
            let offset = self.current_offset();
            if self.accept(".") {
                let optional = self.accept("?");
                let Some(token) =
                    self.token().filter(|token| matches!(token.kind, TokenKind::Name | TokenKind::Quoted)).cloned()
                else {
                    let next_text = self.token().map_or("", |token| token.text).to_owned();
                    return self.syntax_error(&format!("no viable alternative at input '.{next_text}'"));
                };

                let name_offset = self.current_offset();
                self.position += 1;

                if token.kind == TokenKind::Quoted {
                    expr = self.report(name_offset, "unsupported syntax: '`'");
                } else if optional {
                    let field = self.nodes.node(name_offset, Kind::Literal(Value::string(token.text)));
                    expr = self.nodes.call(offset, operators::OPTIONAL_SELECT, None, vec![expr, field]);
                } else if self.is_symbol(0, "(") {
                    let open = self.current_offset();
                    self.position += 1;
                    let args = self.arguments();
                    expr = self.call(open, token.text, Some(expr), args);
                } else {
                    let field = token.text.into();
                    expr = self.nodes.node(offset, Kind::Select { operand: Box::new(expr), field, test: false });
                }
            } else if self.accept("[") {
                let optional = self.accept("?");
                let index = self.expression();
                self.expect("]");
                let function = if optional { operators::OPTIONAL_INDEX } else { operators::INDEX };
                expr = self.nodes.call(offset, function, None, vec![expr, index]);
            } else {
                return expr;
            }

            chain_length += 1;
            if self.depth + chain_length > DEPTH_MAX {
                return self.nested(chain_length, |_| expr);
            }
        }
    }

    fn call(&mut self, offset: u32, name: &str, target: Option<Expr>, args: Vec<Expr>) -> Expr {
        match macros::expand(&mut self.nodes, self.macros, offset, name, target, args) {
            macros::Expansion::Expanded(expr) => expr,
            macros::Expansion::None(target, args) => self.nodes.call(offset, name, target, args),
            macros::Expansion::Invalid(offset, message) => self.report(offset, message),
        }
    }

    /// Parses call arguments, up to and including the closing parenthesis.
    fn arguments(&mut self) -> Vec<Expr> {
        let mut args = Vec::new();
        if self.accept(")") {
            return args;
        }
        loop {
            args.push(self.expression());
            if !self.accept(",") {
                self.expect(")");
                return args;
            }
        }
    }

    fn primary(&mut self) -> Expr {
        let offset = self.current_offset();
        if self.accept("(") {
            let expr = self.expression();
            self.expect(")");
            return expr;
        }

        if self.accept("[") {
            return self.list(offset);
        }
        if self.accept("{") {
            return self.map(offset);
        }

        for (token, value) in [("true", Value::Bool(true)), ("false", Value::Bool(false)), ("null", Value::Null)] {
            if self.accept(token) {
                return self.nodes.node(offset, Kind::Literal(value));
            }
        }

        if self.is_symbol(0, "-")
            || self
                .token()
                .is_some_and(|token| !matches!(token.kind, TokenKind::Symbol | TokenKind::Name | TokenKind::Quoted))
        {
            return self.literal(offset);
        }

        let dot = self.is_symbol(0, ".") && self.is_name(1);
        self.position += usize::from(dot);
        if self.is_name(0) && !self.stopped {
            return self.name(if dot { "." } else { "" });
        }
        if self.stopped {
            return self.placeholder();
        }

        let current_text = self.current_text();
        let starts_primary = |token: &Token<'_>| match token.kind {
            TokenKind::Symbol => ["[", "{", "(", ".", "-", "!", "true", "false", "null"].contains(&token.text),
            TokenKind::Quoted => false,
            _ => true,
        };
        let category =
            if self.tokens.get(self.position + 1).is_some_and(starts_primary) { "extraneous" } else { "mismatched" };
        self.syntax_error(&format!("{category} input '{current_text}' expecting {PRIMARIES}"))
    }

    fn literal(&mut self, offset: u32) -> Expr {
        let negative = self.accept("-");
        if negative && !self.token().is_some_and(|token| matches!(token.kind, TokenKind::Int | TokenKind::Double)) {
            let next_text = self.token().map_or("", |token| token.text).to_owned();
            return self.syntax_error(&format!("no viable alternative at input '-{next_text}'"));
        }

        let Some(token) = self.token().cloned() else { return self.placeholder() };
        self.position += 1;
        let text = token.text;
        let sign = if negative { "-" } else { "" };
        let radix = |digits: &'a str| match digits.strip_prefix("0x") {
            Some(hex) => (hex, 16),
            None => (digits, 10),
        };

        let value = match token.kind {
            TokenKind::Int => {
                let (digits, radix) = radix(text);
                i64::from_str_radix(&format!("{sign}{digits}"), radix)
                    .map(Value::Int)
                    .map_err(|_| "invalid int literal".into())
            }
            TokenKind::Uint => {
                let (digits, radix) = radix(&text[..text.len() - 1]);
                u64::from_str_radix(digits, radix).map(Value::Uint).map_err(|_| "invalid uint literal".into())
            }
            TokenKind::Double => match format!("{sign}{text}").parse::<f64>() {
                Ok(number) if number.is_finite() => Ok(Value::Double(number)),
                _ => Err("invalid double literal".into()),
            },
            TokenKind::Bytes => lexer::unquote(text, true).map(|bytes| Value::Bytes(bytes.into())),
            _ => lexer::unquote(text, false).map(|bytes| Value::string(&String::from_utf8_lossy(&bytes))),
        };
        match value {
            Ok(value) => self.nodes.node(offset, Kind::Literal(value)),
            Err(message) => self.report(offset, message),
        }
    }

    fn list(&mut self, offset: u32) -> Expr {
        let mut elements = Vec::new();
        while !self.stopped && !self.accept("]") {
            let optional = self.accept("?");
            elements.push((self.expression(), optional));
            if !self.accept(",") {
                self.expect("]");
                break;
            }
        }
        self.nodes.node(offset, Kind::List(elements))
    }

    fn map(&mut self, offset: u32) -> Expr {
        let mut entries = Vec::new();
        while !self.stopped && !self.accept("}") {
            let optional = self.accept("?");
            let key = self.expression();
            self.expect(":");
            let value = self.expression();
            entries.push(Entry { key, value, optional });
            if !self.accept(",") {
                self.expect("}");
                break;
            }
        }

        self.nodes.node(offset, Kind::Map(entries))
    }

    /// Parses an identifier, a global call, or a message literal such as `a.b{…}`.
    fn name(&mut self, dot: &str) -> Expr {
        let offset = self.current_offset();
        let name = self.current_text();
        let mut end = 1;
        while self.is_symbol(end, ".") && self.is_name(end + 1) {
            end += 2;
        }

        if self.is_symbol(end, "{") {
            let names: Vec<&str> =
                self.tokens[self.position..self.position + end].iter().map(|token| token.text).collect();
            let type_name = format!("{dot}{}", names.concat());
            self.position += end;
            let open = self.current_offset();
            self.position += 1;
            let fields = self.fields();
            return self.nodes.node(open, Kind::Struct { name: type_name.into(), fields });
        }

        self.position += 1;
        if RESERVED.contains(&name.as_str()) {
            if self.is_symbol(0, "(") {
                self.position += 1;
                self.arguments();
            }
            return self.report(offset, format!("reserved identifier: {name}"));
        }

        let full: Arc<str> = format!("{dot}{name}").into();
        if self.is_symbol(0, "(") {
            let open = self.current_offset();
            self.position += 1;
            let args = self.arguments();
            return self.call(open, &full, None, args);
        }
        self.nodes.node(offset, Kind::Ident(full))
    }

    fn fields(&mut self) -> Vec<Field> {
        let mut fields = Vec::new();
        while !self.stopped && !self.accept("}") {
            let optional = self.accept("?");
            let Some(token) = self.token().filter(|token| token.kind == TokenKind::Name).cloned() else {
                let current_text = self.current_text();
                self.syntax_error(&format!("mismatched input '{current_text}' expecting IDENTIFIER"));
                break;
            };

            self.position += 1;
            let offset = self.current_offset();
            self.expect(":");
            let value = self.expression();
            fields.push(Field { offset, name: token.text.into(), value, optional });
            if !self.accept(",") {
                self.expect("}");
                break;
            }
        }

        fields
    }
}
