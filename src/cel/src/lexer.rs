//! The CEL lexer.

/// A token with its source text and byte offset.
#[derive(Debug, Clone)]
pub(crate) struct Token<'a> {
    pub(crate) kind: TokenKind,
    pub(crate) text: &'a str,
    pub(crate) offset: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenKind {
    Name,
    /// An identifier in backticks.
    Quoted,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    /// `true`, `false`, `null`, an operator or a bracket.
    Symbol,
}

const SYMBOLS: &[&str] = &[
    "&&", "||", "<=", ">=", "==", "!=", "<", ">", "+", "-", "*", "/", "%", "!", "?", ":", ".", ",", "(", ")", "[", "]",
    "{", "}",
];

/// Splits the source into tokens. Also returns the offset and message of each unrecognized input.
pub(crate) fn tokenize(text: &str) -> (Vec<Token<'_>>, Vec<(usize, String)>) {
    let (mut tokens, mut errors) = (Vec::new(), Vec::new());
    let mut offset = 0;
    while let Some(first) = text[offset..].chars().next() {
        let rest = &text[offset..];
        if matches!(first, ' ' | '\t' | '\n' | '\r' | '\u{c}') {
            offset += 1;
        } else if rest.starts_with("//") {
            offset += rest.find('\n').unwrap_or(rest.len());
        } else {
            match next(rest) {
                Ok((kind, length)) => {
                    tokens.push(Token { kind, text: &rest[..length], offset });
                    offset += length;
                }
                // As in ANTLR, skip the offending character together with the prefix that matched.
                Err(valid_length) => {
                    let length = valid_length + rest[valid_length..].chars().next().map_or(0, char::len_utf8);
                    errors.push((offset, format!("token recognition error at: '{}'", escape(&rest[..length]))));
                    offset += length;
                }
            }
        }
    }

    (tokens, errors)
}

/// Escapes whitespace for an error message.
fn escape(text: &str) -> String {
    text.replace('\n', "\\n").replace('\t', "\\t").replace('\r', "\\r")
}

/// Returns the kind and length of the next token, or the length of the longest valid prefix.
fn next(rest: &str) -> Result<(TokenKind, usize), usize> {
    let is_identifier_char = |c: char| c == '_' || c.is_ascii_alphanumeric();
    let first = rest.chars().next().unwrap_or_default();
    if matches!(first, 'r' | 'R' | 'b' | 'B' | '\'' | '"')
        && let Some(result) = scan_string(rest)
    {
        return result;
    }

    if first.is_ascii_digit() || first == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit()) {
        return Ok(scan_number(rest));
    }

    if is_identifier_char(first) {
        let length = rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len());
        let kind = match &rest[..length] {
            "true" | "false" | "null" | "in" => TokenKind::Symbol,
            _ => TokenKind::Name,
        };
        return Ok((kind, length));
    }

    if first == '`' {
        let accepts = |c: char| is_identifier_char(c) || matches!(c, '.' | '-' | '/' | ' ');
        let end = 1 + rest[1..].find(|c| !accepts(c)).unwrap_or(rest.len() - 1);
        return if end > 1 && rest[end..].starts_with('`') { Ok((TokenKind::Quoted, end + 1)) } else { Err(end) };
    }

    match SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
        Some(symbol) => Ok((TokenKind::Symbol, symbol.len())),
        None => Err(usize::from(matches!(first, '&' | '|' | '='))),
    }
}

/// Scans a string or bytes literal, which may be raw or triple-quoted. Returns `None` if the input is an identifier
/// instead.
fn scan_string(rest: &str) -> Option<Result<(TokenKind, usize), usize>> {
    let prefix = rest.find(|c: char| !matches!(c, 'r' | 'R' | 'b' | 'B'))?;
    let letters = rest[..prefix].to_ascii_lowercase();
    let (bytes, raw) = match letters.as_str() {
        "" => (false, false),
        "r" => (false, true),
        "b" => (true, false),
        "br" | "rb" => (true, true),
        _ => return None,
    };

    let quoted = &rest[prefix..];
    if !quoted.starts_with(['\'', '"']) {
        return None;
    }

    let kind = if bytes { TokenKind::Bytes } else { TokenKind::String };
    let quote = &quoted[..1];
    let triple = [quote; 3].concat();
    if quoted.starts_with(&triple)
        && let Ok(length) = scan_body(&quoted[3..], &triple, raw, true)
    {
        return Some(Ok((kind, prefix + 3 + length)));
    }

    match scan_body(&quoted[1..], quote, raw, false) {
        Ok(length) => Some(Ok((kind, prefix + 1 + length))),
        // The prefix letters are then an identifier.
        Err(_) if prefix > 0 => None,
        Err(valid_length) => Some(Err(1 + valid_length)),
    }
}

/// Returns the length of a literal's body including the closing quote, or the length of the longest valid prefix.
fn scan_body(text: &str, quote: &str, raw: bool, is_multiline: bool) -> Result<usize, usize> {
    let mut offset = 0;
    while let Some(c) = text[offset..].chars().next() {
        if text[offset..].starts_with(quote) {
            return Ok(offset + quote.len());
        }
        if !is_multiline && matches!(c, '\n' | '\r') {
            return Err(offset);
        }
        offset += match c {
            '\\' if !raw => 1 + escape_length(&text[offset + 1..]).map_err(|valid_length| offset + 1 + valid_length)?,
            c => c.len_utf8(),
        };
    }

    Err(offset)
}

/// Returns the length of the escape sequence after a backslash.
fn escape_length(text: &str) -> Result<usize, usize> {
    let digits = |skip: usize, count: usize, accepts: fn(&u8) -> bool| {
        let matched = text.as_bytes().iter().skip(skip).take(count).take_while(|byte| accepts(byte)).count();
        if matched == count { Ok(skip + count) } else { Err(skip + matched) }
    };

    match text.bytes().next() {
        Some(b'a' | b'b' | b'f' | b'n' | b'r' | b't' | b'v' | b'"' | b'\'' | b'\\' | b'?' | b'`') => Ok(1),
        Some(b'x' | b'X') => digits(1, 2, u8::is_ascii_hexdigit),
        Some(b'u') => digits(1, 4, u8::is_ascii_hexdigit),
        Some(b'U') => digits(1, 8, u8::is_ascii_hexdigit),
        Some(b'0'..=b'3') => digits(1, 2, |byte| matches!(byte, b'0'..=b'7')),
        _ => Err(0),
    }
}

fn scan_number(rest: &str) -> (TokenKind, usize) {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let unsigned = |length: usize| match rest[length..].starts_with(['u', 'U']) {
        true => (TokenKind::Uint, length + 1),
        false => (TokenKind::Int, length),
    };
    if let Some(hex) = rest.strip_prefix("0x").filter(|hex| hex.starts_with(|c: char| c.is_ascii_hexdigit())) {
        return unsigned(2 + hex.bytes().take_while(u8::is_ascii_hexdigit).count());
    }

    let mut length = digits(rest);
    let mut is_double = false;
    if rest[length..].starts_with('.') && digits(&rest[length + 1..]) > 0 {
        length += 1 + digits(&rest[length + 1..]);
        is_double = true;
    }

    if rest[length..].starts_with(['e', 'E']) {
        let sign = usize::from(rest[length + 1..].starts_with(['+', '-']));
        let exponent = digits(&rest[length + 1 + sign..]);
        if exponent > 0 {
            length += 1 + sign + exponent;
            is_double = true;
        }
    }
    if is_double { (TokenKind::Double, length) } else { unsigned(length) }
}

/// Decodes a string or bytes literal. With `is_bytes`, hex and octal escapes denote bytes rather than code points.
///
/// # Errors
/// Fails on an invalid escape sequence or code point.
pub(crate) fn unquote(text: &str, is_bytes: bool) -> Result<Vec<u8>, String> {
    let start = text.find(['\'', '"']).unwrap_or_default();
    let raw = text[..start].contains(['r', 'R']);
    let quoted = &text[start..];
    let triple = quoted.len() >= 6 && quoted.starts_with(&[&quoted[..1]; 3].concat());
    let width = if triple { 3 } else { 1 };
    let inner = &quoted[width..quoted.len() - width];
    // Normalize line endings in multi-line literals.
    let inner = inner.replace("\r\n", "\n").replace('\r', "\n");
    if raw {
        return Ok(inner.into_bytes());
    }

    let mut out = Vec::with_capacity(inner.len());
    let mut rest = inner.as_str();
    while let Some(offset) = rest.find('\\') {
        out.extend_from_slice(&rest.as_bytes()[..offset]);
        let escaped = &rest[offset + 1..];
        let length = escape_length(escaped).map_err(|_| "unable to unescape string".to_owned())?;
        let code = |digits: &str, radix| u32::from_str_radix(digits, radix).unwrap_or_default();
        let (code, is_byte) = match escaped.as_bytes()[0] {
            b'a' => (7, false),
            b'b' => (8, false),
            b'f' => (12, false),
            b'n' => (10, false),
            b'r' => (13, false),
            b't' => (9, false),
            b'v' => (11, false),
            b'x' | b'X' => (code(&escaped[1..length], 16), is_bytes),
            b'u' | b'U' if is_bytes => return Err("unable to unescape string".into()),
            b'u' | b'U' => (code(&escaped[1..length], 16), false),
            b'0'..=b'3' => (code(&escaped[..length], 8), is_bytes),
            other => (u32::from(other), false),
        };

        if is_byte {
            out.push(u8::try_from(code).unwrap_or_default());
        } else {
            let c = char::from_u32(code).ok_or_else(|| "invalid unicode code point".to_owned())?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }

        rest = &escaped[length..];
    }

    out.extend_from_slice(rest.as_bytes());
    Ok(out)
}
