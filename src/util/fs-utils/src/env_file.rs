//! Parses `.env` files.
//!
//! ```text
//! # A comment
//! export PLAIN=one two   # Unquoted values are trimmed, and a comment needs a space before it.
//! LITERAL='C:\new'
//! ESCAPED="one\ntwo"
//! ```
//!
//! Quoted values may span lines. `$` is never expanded. Errors contain no text of the file, which may be secret.

use std::{io, path::Path};

const BLANKS: [char; 2] = [' ', '\t'];
/// Backticks are quotes in the files of Node.js and wrangler.
const LITERAL_QUOTES: [char; 2] = ['\'', '`'];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
struct SyntaxError {
    line: usize,
    reason: Reason,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("expected NAME=VALUE; put a value of several lines in quotes")]
    NoAssignment,
    #[error("a name may contain only letters, digits, '_', '-' and '.'")]
    InvalidName,
    #[error("the quote is never closed")]
    UnclosedQuote,
    #[error("only a comment may follow the closing quote")]
    TextAfterQuote,
}

/// Returns the variables of a file in their order, including repeated names.
///
/// # Errors
/// Fails if the file cannot be read, or with the number of the line on which an invalid entry starts. The error does not
/// contain the path.
pub fn read(path: &Path) -> io::Result<Vec<(String, String)>> {
    parse(&crate::text::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn parse(text: &str) -> Result<Vec<(String, String)>, SyntaxError> {
    let mut variables = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if rest.starts_with('#') {
            rest = split_line(rest).1;
        } else {
            let before = &text[..text.len() - rest.len()];
            let (name, value, after) =
                entry(rest).map_err(|reason| SyntaxError { line: before.matches('\n').count() + 1, reason })?;
            variables.push((name.to_owned(), value));
            rest = after;
        }
        rest = rest.trim_start();
    }
    Ok(variables)
}

/// Returns the name and value at the start of `text`, and the lines after them.
fn entry(text: &str) -> Result<(&str, String, &str), Reason> {
    let equals = split_line(text).0.find('=').ok_or(Reason::NoAssignment)?;
    let name = text[..equals].trim_end();
    let name = name.strip_prefix("export").filter(|name| name.starts_with(BLANKS)).map_or(name, str::trim_start);
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        return Err(Reason::InvalidName);
    }

    let (value, rest) = value(&text[equals + 1..])?;
    Ok((name, value, rest))
}

fn value(text: &str) -> Result<(String, &str), Reason> {
    let trimmed = text.trim_start_matches(BLANKS);
    let (value, after) = if let Some(quoted) = trimmed.strip_prefix('"') {
        unescape(quoted).ok_or(Reason::UnclosedQuote)?
    } else if let Some(quoted) = trimmed.strip_prefix(LITERAL_QUOTES) {
        let (value, after) = quoted.split_once(&trimmed[..1]).ok_or(Reason::UnclosedQuote)?;
        (value.to_owned(), after)
    } else {
        let (line, rest) = split_line(text);
        let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with(BLANKS));
        return Ok((line[..comment.unwrap_or(line.len())].trim_matches(BLANKS).to_owned(), rest));
    };

    let (trailer, rest) = split_line(after.trim_start_matches(BLANKS));
    if trailer.is_empty() || trailer.starts_with('#') { Ok((value, rest)) } else { Err(Reason::TextAfterQuote) }
}

/// Returns the value up to the closing double quote, and the text after it. An unknown escape keeps its backslash.
fn unescape(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            '"' => return Some((value, characters.as_str())),
            '\\' => match characters.next()? {
                'n' => value.push('\n'),
                'r' => value.push('\r'),
                't' => value.push('\t'),
                escaped @ ('"' | '\\' | '$') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            character => value.push(character),
        }
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"# A comment
PLAIN=one two  # A comment

  export EXPORTED = a#b=$HOME
export=#1
EMPTY= # A comment
SINGLE='C:\new # "x"
second' # A comment
DOUBLE="a\n\"b\" \$c \d
 second"
BACKTICKS=`it's "x"`
"#;

    #[test]
    fn quotes_comments_and_export_are_parsed() {
        let expected = [
            ("PLAIN", "one two"),
            ("EXPORTED", "a#b=$HOME"),
            ("export", "#1"),
            ("EMPTY", ""),
            ("SINGLE", "C:\\new # \"x\"\nsecond"),
            ("DOUBLE", "a\n\"b\" $c \\d\n second"),
            ("BACKTICKS", "it's \"x\""),
        ];
        assert_eq!(parse(SAMPLE).unwrap(), expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn windows_files_give_the_same_variables() {
        let text = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [text.into_bytes(), utf16] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read(file.path()).unwrap(), parse(SAMPLE).unwrap());
        }
    }

    #[test]
    fn errors_name_the_line_of_the_entry() {
        let cases = [
            ("hunter2\nB=1", Reason::NoAssignment),
            ("hunter 2=x", Reason::InvalidName),
            ("=hunter2", Reason::InvalidName),
            ("B=\"hunter2\\\"\n", Reason::UnclosedQuote),
            ("B='hunter2", Reason::UnclosedQuote),
            ("B='hunter'2", Reason::TextAfterQuote),
        ];
        for (text, reason) in cases {
            assert_eq!(parse(&format!("A='1\n2'\n\n{text}")), Err(SyntaxError { line: 4, reason }));
        }
    }

    mod fuzz {
        use fuzzer::Fuzzer;

        use super::*;

        #[test]
        fn env_file() {
            Fuzzer::new("env_file", [SAMPLE]).run_text(|text| {
                let variables = parse(text).map_err(|error| error.to_string())?;

                let quote = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"");
                let lines: Vec<_> =
                    variables.iter().map(|(name, value)| format!("{name}=\"{}\"", quote(value))).collect();
                assert_eq!(parse(&lines.join("\n")), Ok(variables));
                Ok(())
            });
        }
    }
}
