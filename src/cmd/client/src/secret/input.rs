//! Reads and validates the names and values of secrets. Errors contain neither a value nor an invalid name, which may
//! be a misplaced value.

use std::{
    io::{self, Read},
    path::Path,
};

use cli_base::{CliError, output::print_hint};
use console::Term;
use project::{file::FILE_NAME, local_database, values};
use rollout::secret::store::Changes;

use super::SecretError;
use crate::{ClientError, prompt};

/// Linux limits an environment variable, including its name, to 128 KiB.
pub(super) const VALUE_BYTES_MAX: usize = 127 << 10;
/// The limit of a Secret's key.
pub(super) const NAME_BYTES_MAX: usize = 253;
/// A terminal drops the rest of a longer line.
const TERMINAL_LINE_BYTES_MAX: usize = 4095;
/// Allows for UTF-16 with CRLF line endings.
const INPUT_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX + 8;

pub(super) fn check_name(name: &str) -> Result<(), SecretError> {
    if name.len() > NAME_BYTES_MAX || values::secret_name(name).is_err() {
        return Err(SecretError::InvalidName);
    }
    if name.eq_ignore_ascii_case("POD_NAME") { Err(SecretError::Reserved) } else { Ok(()) }
}

/// Reads one secret from a prompt without echo, or else from standard input.
pub(super) fn from_stdin(name: &str) -> Result<Changes, ClientError> {
    check_name(name)?;
    let read_error = |source| CliError::System { action: "read the value", source };
    let value = if prompt::is_interactive() { from_terminal(name) } else { from_pipe(io::stdin()) };
    let value = value.map_err(read_error)?;

    // An unset shell variable, or a command that failed before the pipe, must not erase a secret.
    if value.is_empty() {
        return Err(SecretError::Empty.into());
    }
    Ok(Changes::from([change(name.to_owned(), value)?]))
}

/// Reads the secrets of a `.env` file. The last value of a repeated name wins. A name without a value is skipped, because the
/// placeholder of an example file must not erase a secret.
pub(super) fn from_file(path: &Path) -> Result<Changes, ClientError> {
    let mut variables = fs_utils::env_file::read(path).map_err(CliError::file(path))?;
    // The dotenv libraries allow a leading dot, and one such line must not block the others.
    for (name, _) in variables.extract_if(.., |(name, _)| name.starts_with('.')) {
        print_hint(&format!("warning: skipping {name}: {}", SecretError::InvalidName));
    }

    let mut changes = variables.into_iter().map(|(name, value)| change(name, value)).collect::<Result<Changes, _>>()?;
    for (name, _) in changes.extract_if(.., |_, value| value.as_ref().is_some_and(Vec::is_empty)) {
        print_hint(&format!(
            "warning: skipping {name}, which has no value; to remove a secret, use `coracle secret delete`, and for an empty \
             variable, `env` in {FILE_NAME}"
        ));
    }
    if changes.is_empty() { Err(SecretError::EmptyFile(path.to_owned()).into()) } else { Ok(changes) }
}

fn change(name: String, value: String) -> Result<(String, Option<Vec<u8>>), SecretError> {
    check_name(&name)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(SecretError::TooLarge(name));
    }
    if value.contains('\0') {
        return Err(SecretError::Nul(name));
    }
    if local_database::is_in(&format!("{name}={value}")) {
        print_hint(&format!("warning: {name} {}; use the server's Service or IP", local_database::WARNING));
    }
    Ok((name, Some(value.into_bytes())))
}

fn from_terminal(name: &str) -> io::Result<String> {
    let terminal = Term::stderr();
    if !terminal.is_term() {
        return Err(io::Error::other("the prompt needs a terminal on standard error; pipe the value in instead"));
    }

    terminal.write_str(&format!("Value of {name} (one line, not shown): "))?;
    let value = terminal.read_secure_line()?;
    if value.len() >= TERMINAL_LINE_BYTES_MAX {
        return Err(io::Error::other("it is too long for a terminal; pipe it in instead"));
    }
    Ok(value)
}

/// Converts CRLF to LF, and drops one trailing newline.
fn from_pipe(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > INPUT_BYTES_MAX {
        return Err(io::Error::other(format!("it exceeds {} KiB", VALUE_BYTES_MAX >> 10)));
    }

    let text: io::Result<String> = fs_utils::text::lines(bytes.as_slice()).collect();
    let text = text.map_err(|_| io::Error::other("it is not UTF-8 text; encode binary data, for example as base64"))?;
    let text = text.replace("\r\n", "\n");
    Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_trailing_newline_is_dropped() {
        for (input, value) in [("a", "a"), (" a \n", " a "), ("a\r\n", "a"), ("a\n\n", "a\n"), ("a\rb\n", "a\rb")] {
            assert_eq!(from_pipe(input.as_bytes()).unwrap(), value);
        }
    }

    #[test]
    fn powershell_encodings_are_decoded() {
        let text = "\u{feff}caf\u{e9}\r\nb\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), utf16.as_slice()] {
            assert_eq!(from_pipe(bytes).unwrap(), "caf\u{e9}\nb");
        }
    }

    #[test]
    fn name_with_a_leading_dot_does_not_block_the_rest_of_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, ".KEY = a\nTOKEN=b").unwrap();
        assert_eq!(Vec::from_iter(from_file(file.path()).unwrap().into_keys()), ["TOKEN"]);
    }

    #[test]
    fn values_that_cannot_be_environment_variables_are_rejected() {
        let check = |value: String| change("A".to_owned(), value);
        assert!(matches!(check("a\0bc".to_owned()), Err(SecretError::Nul(_))));
        assert!(matches!(check("a".repeat(VALUE_BYTES_MAX + 1)), Err(SecretError::TooLarge(_))));
        assert!(check("a".repeat(VALUE_BYTES_MAX)).is_ok());
        for binary in [&b"caf\xe9"[..], b"a\0bc", b"\xff\xfe\x00\xd8a\x01"] {
            assert!(from_pipe(binary).is_err(), "{binary:?}");
        }
        assert!(from_pipe(io::repeat(b'a')).is_err());
    }
}
