//! The htpasswd file format.

use std::ops::RangeInclusive;

use crate::InvalidRoute;

/// All tenants share the threads that hash passwords, so one check must not take more than about a second.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;
const SHA_CRYPT_ROUNDS: RangeInclusive<usize> = 1_000..=1_000_000;
const DEFAULT_SHA_CRYPT_ROUNDS: usize = 5_000;

const UNSUPPORTED: &str = "the hash is not bcrypt, apr1, MD5-crypt, SHA-crypt, {SHA} or {PLAIN}; use `htpasswd -B`";
const MALFORMED: &str = "the hash is malformed";

/// A user's hashed password.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    /// The algorithm and its parameters.
    pub scheme: HashScheme,
    /// Empty if the scheme has none, and for bcrypt.
    pub salt: String,
    /// In the scheme's own encoding. For bcrypt, it is the whole hash.
    pub digest: String,
}

/// A password hashing algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashScheme {
    /// `{PLAIN}`.
    Plain,
    /// `{SHA}`, which is unsalted SHA-1.
    Sha1,
    /// MD5-crypt with its prefix, `$1$` or `$apr1$`, which is part of the hashed data.
    Md5Crypt(&'static str),
    /// `$5$`, with its number of rounds.
    Sha256Crypt(usize),
    /// `$6$`, with its number of rounds.
    Sha512Crypt(usize),
    /// `$2a$`, `$2b$` or `$2y$`.
    Bcrypt,
}

/// Parses lines of `USER:HASH[:COMMENT]`. Empty lines and those that start with `#` are skipped.
///
/// # Errors
/// Fails if there is no user, or if a hash is malformed, unsupported or too expensive.
pub fn parse_htpasswd(text: &str) -> Result<Vec<(&str, PasswordHash)>, InvalidRoute> {
    let mut users = Vec::new();
    for (index, line) in text.lines().enumerate() {
        if !line.trim().is_empty() && !line.starts_with('#') {
            users.push(parse_line(line).map_err(|reason| InvalidRoute::Htpasswd { line: index + 1, reason })?);
        }
    }
    if users.is_empty() { Err(InvalidRoute::NoUsers) } else { Ok(users) }
}

fn parse_line(line: &str) -> Result<(&str, PasswordHash), &'static str> {
    let mut fields = line.split(':');
    match (fields.next(), fields.next()) {
        (Some(user), Some(hash)) if !user.is_empty() => Ok((user, parse_hash(hash)?)),
        _ => Err("expected USER:HASH"),
    }
}

fn parse_hash(hash: &str) -> Result<PasswordHash, &'static str> {
    let unsalted = |scheme, digest: &str| PasswordHash { scheme, salt: String::new(), digest: digest.to_owned() };
    if let Some(password) = hash.strip_prefix("{PLAIN}") {
        return Ok(unsalted(HashScheme::Plain, password));
    }

    let hash = hash.trim_end();
    if let Some(digest) = hash.strip_prefix("{SHA}") {
        let is_valid = digest.strip_suffix('=').is_some_and(|digest| is_base64(digest, 27, b'+'));
        return is_valid.then(|| unsalted(HashScheme::Sha1, digest)).ok_or(MALFORMED);
    }

    let (id, rest) = hash.strip_prefix('$').and_then(|hash| hash.split_once('$')).ok_or(UNSUPPORTED)?;
    match id {
        "1" => parse_salted(HashScheme::Md5Crypt("$1$"), rest, 8, 22),
        "apr1" => parse_salted(HashScheme::Md5Crypt("$apr1$"), rest, 8, 22),
        "5" => {
            parse_rounds(rest).and_then(|(rounds, rest)| parse_salted(HashScheme::Sha256Crypt(rounds), rest, 16, 43))
        }
        "6" => {
            parse_rounds(rest).and_then(|(rounds, rest)| parse_salted(HashScheme::Sha512Crypt(rounds), rest, 16, 86))
        }
        "2a" | "2b" | "2y" => check_bcrypt(rest).map(|()| unsalted(HashScheme::Bcrypt, hash)),
        _ => Err(UNSUPPORTED),
    }
}

fn parse_salted(
    scheme: HashScheme,
    text: &str,
    max_salt_length: usize,
    digest_length: usize,
) -> Result<PasswordHash, &'static str> {
    let (salt, digest) = text.split_once('$').ok_or(MALFORMED)?;
    if salt.len() > max_salt_length || !is_base64(digest, digest_length, b'.') {
        return Err(MALFORMED);
    }
    Ok(PasswordHash { scheme, salt: salt.to_owned(), digest: digest.to_owned() })
}

fn parse_rounds(text: &str) -> Result<(usize, &str), &'static str> {
    let Some(text) = text.strip_prefix("rounds=") else { return Ok((DEFAULT_SHA_CRYPT_ROUNDS, text)) };
    let (rounds, rest) = text.split_once('$').ok_or(MALFORMED)?;
    let rounds = rounds.parse().ok().filter(|rounds| SHA_CRYPT_ROUNDS.contains(rounds));
    Ok((rounds.ok_or("SHA-crypt must have 1000 to 1000000 rounds")?, rest))
}

fn check_bcrypt(text: &str) -> Result<(), &'static str> {
    let (cost, _) = text.split_once('$').filter(|(_, rest)| is_base64(rest, 53, b'.')).ok_or(MALFORMED)?;
    let is_affordable = cost.parse().is_ok_and(|cost| BCRYPT_COSTS.contains(&cost));
    if is_affordable { Ok(()) } else { Err("the bcrypt cost must be 4 to 14") }
}

/// `symbol` is the character in which the alphabets differ: `+` in RFC 4648, and `.` in crypt(3).
fn is_base64(text: &str, length: usize, symbol: u8) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'/' || byte == symbol)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_entry_is_reported_by_line_without_its_content() {
        let expensive = format!("a:$2y$31${}", "a".repeat(53));
        for entry in ["a:hunter2", "a:$y$j9T$hunter2", "a:{SHA}hunter2", "a:$apr1$hunter2", "hunter2", "a:", &expensive]
        {
            let error = parse_htpasswd(&format!("# users\r\nb:{{PLAIN}}c:comment\r\n\n{entry}")).err().expect(entry);

            assert!(matches!(error, InvalidRoute::Htpasswd { line: 4, .. }), "{entry}: {error}");
            assert!(!error.to_string().contains("hunter2"));
        }
    }
}
