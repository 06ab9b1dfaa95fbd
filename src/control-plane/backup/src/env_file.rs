//! Files of `NAME=VALUE` lines, as written for systemd, Docker or a shell.

use std::collections::BTreeMap;

/// The line's text is left out, because it may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0} is not NAME=VALUE")]
pub(crate) struct InvalidLine(usize);

/// A value may be in quotes, but has no escapes or substitutions.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<String, String>, InvalidLine> {
    let mut variables = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, value) = line.trim_start_matches("export ").split_once('=').ok_or(InvalidLine(number))?;
        let value = value.trim();
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.insert(name.trim().to_owned(), unquoted.unwrap_or(value).to_owned());
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "# comment\r\nA=b=$c#\r\n\nexport B=\"two words\"\nC = '\n";

    #[test]
    fn values_are_literal_apart_from_their_quotes() {
        assert_eq!(format!("{:?}", parse(SAMPLE).unwrap()), r#"{"A": "b=$c#", "B": "two words", "C": "'"}"#);
        assert_eq!(parse("A=b\n[default]"), Err(InvalidLine(2)));
    }

    mod fuzz {
        #[test]
        fn env_file() {
            fuzzer::Fuzzer::new("env_file", [super::SAMPLE]).run(|input| {
                super::parse(&String::from_utf8_lossy(input)).map(drop).map_err(|error| error.to_string())
            });
        }
    }
}
