//! The lexer for label selector strings.

/// The kind of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Token {
    Error,
    End,
    CloseParenthesis,
    Comma,
    Not,
    DoubleEquals,
    Equals,
    GreaterThan,
    Identifier,
    In,
    LessThan,
    NotEquals,
    NotIn,
    OpenParenthesis,
}

/// Splits a selector into tokens with their source text. The last token is always [`Token::End`].
pub(super) fn scan(text: &str) -> Vec<(Token, String)> {
    let mut tokens = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r', '\n']);
        // A NUL byte ends the input, as in Go.
        let Some(first) = rest.chars().next().filter(|c| *c != '\0') else {
            tokens.push((Token::End, String::new()));
            return tokens;
        };
        let (lexeme, length) = if is_special(first) { symbol(rest) } else { identifier(rest) };
        tokens.push(lexeme);
        rest = &rest[length..];
    }
}

fn is_special(c: char) -> bool {
    matches!(c, '=' | '!' | '(' | ')' | ',' | '>' | '<')
}

fn identifier(text: &str) -> ((Token, String), usize) {
    let ends = |c: char| is_special(c) || matches!(c, ' ' | '\t' | '\r' | '\n' | '\0');
    let length = text.find(ends).unwrap_or(text.len());
    let lexeme = &text[..length];
    let token = match lexeme {
        "in" => Token::In,
        "notin" => Token::NotIn,
        _ => Token::Identifier,
    };
    ((token, lexeme.to_owned()), length)
}

fn symbol_token(symbol: &str) -> Option<Token> {
    Some(match symbol {
        ")" => Token::CloseParenthesis,
        "," => Token::Comma,
        "!" => Token::Not,
        "==" => Token::DoubleEquals,
        "=" => Token::Equals,
        ">" => Token::GreaterThan,
        "<" => Token::LessThan,
        "!=" => Token::NotEquals,
        "(" => Token::OpenParenthesis,
        _ => return None,
    })
}

/// Scans the longest symbol at the start of `text`.
fn symbol(text: &str) -> ((Token, String), usize) {
    let mut longest: Option<(Token, usize)> = None;
    let mut length = 0;
    for c in text.chars().take_while(|c| is_special(*c)) {
        length += c.len_utf8();
        match symbol_token(&text[..length]) {
            Some(token) => longest = Some((token, length)),
            None if longest.is_some() => break,
            None => {}
        }
    }

    match longest {
        Some((token, length)) => ((token, text[..length].to_owned()), length),
        None => ((Token::Error, format!("error expected: keyword found '{}'", &text[..length])), length),
    }
}
