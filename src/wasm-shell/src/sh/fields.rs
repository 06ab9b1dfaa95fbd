//! Field splitting and pathname expansion (globbing).

use glob::{MatchOptions, Pattern};
use tokio::task::coop::consume_budget;

use super::Unwind;
use crate::fs::{Fs, PATH_BYTES_MAX};

/// Maximum size of a command's expanded arguments.
pub(super) const EXPANSION_BYTES_MAX: usize = 1 << 20;
/// The memory that a field takes in addition to its text.
const FIELD_OVERHEAD_BYTES: usize = 32;

/// The result of expanding words, with a bounded size.
#[derive(Default)]
pub(super) struct Fields {
    complete: Vec<Field>,
    current: Option<Field>,
    bytes: usize,
}

#[derive(Default)]
struct Field {
    text: String,
    /// The text with its quoted wildcards escaped.
    pattern: String,
    has_wildcard: bool,
}

impl Fields {
    /// Appends to the current field.
    pub fn push(&mut self, text: &str, quoted: bool) -> Result<(), Unwind> {
        charge(&mut self.bytes, text.len() + if self.current.is_none() { FIELD_OVERHEAD_BYTES } else { 0 })?;
        let field = self.current.get_or_insert_default();
        field.text.push_str(text);
        if field.text.len() <= PATH_BYTES_MAX {
            field.pattern.push_str(&if quoted { Pattern::escape(text) } else { text.to_owned() });
            field.has_wildcard |= !quoted && text.contains(['*', '?', '[']);
        } else {
            field.has_wildcard = false;
        }
        Ok(())
    }

    /// Appends the value of an expansion, which is split at whitespace unless it is quoted.
    pub fn push_expansion(&mut self, value: &str, quoted: bool) -> Result<(), Unwind> {
        if quoted {
            return self.push(value, true);
        }
        for (index, piece) in value.split([' ', '\t', '\n']).enumerate() {
            if index > 0 {
                self.end_field();
            }
            if !piece.is_empty() {
                self.push(piece, false)?;
            }
        }
        Ok(())
    }

    pub fn end_field(&mut self) {
        self.complete.extend(self.current.take());
    }

    pub fn into_string(mut self) -> String {
        self.end_field();
        self.complete.into_iter().map(|field| field.text).collect::<Vec<_>>().join(" ")
    }

    /// Returns the fields, with each pattern replaced by its matches if it has any.
    pub async fn into_args(mut self, fs: &Fs) -> Result<Vec<String>, Unwind> {
        self.end_field();
        let mut args = Vec::new();
        for field in self.complete {
            let matches = if field.has_wildcard { glob(fs, &field.pattern).await? } else { Vec::new() };
            charge(&mut self.bytes, matches.iter().map(|path| path.len() + FIELD_OVERHEAD_BYTES).sum())?;
            args.extend(if matches.is_empty() { vec![field.text] } else { matches });
        }
        Ok(args)
    }
}

fn charge(used: &mut usize, bytes: usize) -> Result<(), Unwind> {
    *used += bytes;
    if *used > EXPANSION_BYTES_MAX {
        return Err(Unwind::Error(format!("expansion is larger than {EXPANSION_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Returns the existing paths that match `pattern`. Like a guest, it cannot address names that are not UTF-8.
async fn glob(fs: &Fs, pattern: &str) -> Result<Vec<String>, Unwind> {
    if pattern.contains("[[:") {
        return Err(Unwind::Error("character classes are not supported in patterns".to_owned()));
    }
    let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };

    let mut paths = vec![String::new()];
    for (index, component) in pattern.split('/').enumerate() {
        let matcher = compile(component);
        let (mut matches, mut bytes) = (Vec::new(), 0);
        for path in paths {
            consume_budget().await;
            let dir = if index == 0 { path } else { path + "/" };
            let names = match &matcher {
                Some(matcher) => list(fs, &dir)?.filter(|name| matcher.matches_with(name, options)).collect(),
                None => vec![component.to_owned()],
            };
            for name in names {
                charge(&mut bytes, dir.len() + name.len() + FIELD_OVERHEAD_BYTES)?;
                matches.push(format!("{dir}{name}"));
            }
        }
        paths = matches;
    }

    paths.retain(|path| if path.ends_with('/') { fs.enter(path).is_ok() } else { fs.symlink_metadata(path).is_ok() });
    Ok(paths)
}

/// Returns `None` if the component matches only itself.
fn compile(component: &str) -> Option<Pattern> {
    // To the `glob` crate, `**` is recursive and `[^` is not a negation.
    let mut chars: Vec<char> = component.replace("[^", "[!").chars().collect();
    chars.dedup_by(|a, b| *a == '*' && *b == '*');
    Pattern::new(&String::from_iter(chars)).ok().filter(|_| component.contains(['*', '?', '[']))
}

/// A directory that is missing or inaccessible has no matches, but one that is too large is an error.
fn list(fs: &Fs, dir: &str) -> Result<impl Iterator<Item = String> + use<>, Unwind> {
    let names = match fs.list(if dir.is_empty() { "." } else { dir }) {
        Err(error) if error.raw_os_error().is_some() => Vec::new(),
        result => result?,
    };
    Ok(names.into_iter().filter_map(|name| name.into_string().ok()))
}
