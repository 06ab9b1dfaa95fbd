//! Finds the rules of other servers that keep static files private. Skipping one would publish its files, so it is an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::LazyLock,
};

use regex::Regex;

use super::{
    Assets, AssetsError,
    private_files::{NETLIFY_CONFIG, read_optional},
};
use crate::assets::{HeaderRules, Redirects};

const APACHE_CONFIG: &str = ".htaccess";

static BASIC_AUTH: LazyLock<Regex> = LazyLock::new(|| compile(r"(?i)^\s*basic-auth\s*:"));
/// The name of a header that restricts browsers, or a directive of a CSP that continues on another line.
static SECURITY_HEADER: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?i)security|-policy|x-frame-options|x-content-type-options|\w-src\s|frame-ancestors"));
/// A role, a status that denies access, or a forced status that hides an existing file.
static DENIAL: LazyLock<Regex> = LazyLock::new(|| compile(r"(?i)^[^#]*\s(role=|40[13](\s|$)|4\d\d!)"));
/// A rule that Netlify applies even if the file exists.
static FORCED: LazyLock<Regex> = LazyLock::new(|| compile(r"^[^#]*\s\d{3}!"));
static NETLIFY_DENIAL: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(?i)^[^#]*(\b(basic-auth|role)["']?\s*=|\bstatus\s*=\s*40[13]\b)"#));
/// Captures the source of a redirect.
static NETLIFY_SOURCE: LazyLock<Regex> = LazyLock::new(|| compile(r#"^\s*from\s*=\s*["']([^"']*)"#));
static NETLIFY_FORCE: LazyLock<Regex> = LazyLock::new(|| compile(r"(?m)^\s*force\s*=\s*true"));
/// An indented denial is in a block for dot files and backups, as in HTML5 Boilerplate.
static APACHE_DENIAL: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?i)^(\s*AuthType\s|Deny\s+from\s|Require\s+(all\s+denied|ip|local))"));

/// `files` are the published ones, by URL path. `headers` and `redirects` are the texts of the rule files.
pub(super) fn check(
    assets: &Assets,
    files: &BTreeMap<String, PathBuf>,
    headers: &str,
    redirects: &str,
) -> Result<(), AssetsError> {
    reject(HeaderRules::FILE_NAME, headers, |_, line| BASIC_AUTH.is_match(line))?;

    let mut faults = BTreeMap::new();
    HeaderRules::parse(headers, |number, fault| {
        faults.insert(number, fault);
    });
    for (line, _) in (1..).zip(headers.lines()).filter(|(_, text)| SECURITY_HEADER.is_match(text)) {
        if let Some(fault) = faults.get(&line) {
            return Err(AssetsError::SecurityHeader { line, fault });
        }
    }

    let mut skipped = BTreeSet::new();
    Redirects::parse(redirects, |number, _| {
        skipped.insert(number);
    });
    let hides_files = |line: &str| FORCED.is_match(line) && covers_any(line, files);
    reject(Redirects::FILE_NAME, redirects, |number, line| {
        skipped.contains(&number) && (DENIAL.is_match(line) || hides_files(line))
    })?;

    for dir in [&assets.directory, &assets.filter.project].into_iter().filter(|dir| dir.is_dir()) {
        let text = read_optional(&dir.join(NETLIFY_CONFIG))?;
        let forced =
            Vec::from_iter(text.split("[[").filter(|table| NETLIFY_FORCE.is_match(table)).flat_map(str::lines));
        let hides_files = |line: &str| {
            forced.contains(&line) && NETLIFY_SOURCE.captures(line).is_some_and(|source| covers_any(&source[1], files))
        };
        reject(NETLIFY_CONFIG, &text, |_, line| NETLIFY_DENIAL.is_match(line) || hides_files(line))?;
    }

    for dir in BTreeSet::from_iter(files.keys().flat_map(|path| Path::new(&path[1..]).ancestors().skip(1))) {
        let path = dir.join(APACHE_CONFIG);
        let text = read_optional(&assets.directory.join(&path))?;
        reject(&path.to_string_lossy(), &text, |_, line| APACHE_DENIAL.is_match(line))?;
    }
    Ok(())
}

/// `is_restriction` gets each line with its number.
fn reject(file: &str, text: &str, is_restriction: impl Fn(usize, &str) -> bool) -> Result<(), AssetsError> {
    match (1..).zip(text.lines()).find(|&(number, line)| is_restriction(number, line)) {
        Some((line, _)) => Err(AssetsError::Restriction { file: file.to_owned(), line }),
        None => Ok(()),
    }
}

/// Whether the source of a redirect may match a file. Netlify ignores case and a final slash.
fn covers_any(line: &str, files: &BTreeMap<String, PathBuf>) -> bool {
    let source = line.split_whitespace().next().filter(|source| source.starts_with('/'));
    let prefix = source.and_then(|source| source.split(['*', ':', '%']).next());
    let prefix = prefix.map(|prefix| prefix.trim_end_matches('/').to_lowercase());
    prefix.is_some_and(|prefix| files.keys().any(|path| path.to_lowercase().starts_with(&prefix)))
}

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}
