//! Parses `config.yaml` into settings, each with its values as strings and its line number.
//!
//! ```yaml
//! listen: 10.0.0.1:6443        # applies to every subcommand that has the option
//! server:                      # applies only to `coracle server`, and overrides the top level
//!   tls-san: [api.example.com]
//! ```

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use daemon::Role;
use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, SeqAccess, Visitor},
};
use strsim::levenshtein;

use super::{
    k3s,
    options::{OptionCatalog, ValueKind},
};

/// The reason a configuration file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error(
    "failed to read configuration file {}: {source}; choose another with --config, or none with --config /dev/null",
    path.display()
    )]
    Read {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is not a YAML mapping.
    #[error("failed to parse configuration file {}: {reason}", path.display())]
    Syntax {
        /// The file's path.
        path: PathBuf,
        /// The parser's message.
        reason: String,
    },
    /// A key is not an option of any subcommand, or not of the one whose section it is in.
    #[error("{at}: {problem}; valid keys are {known}")]
    Unknown {
        /// The key's location.
        at: Location,
        /// Names the key and the subcommand, and suggests a similar key.
        problem: String,
        /// The valid keys, comma-separated.
        known: String,
    },
    /// A key is an option of k3s, and not of Coracle.
    #[error("{at}: {key:?} {explanation}")]
    K3s {
        /// The key's location.
        at: Location,
        /// The key.
        key: String,
        /// Names the equivalent.
        explanation: String,
    },
    /// A key appears twice.
    #[error("{at}: duplicate key {key:?}{first}")]
    Duplicate {
        /// The location of the second occurrence.
        at: Location,
        /// The key.
        key: String,
        /// The line of the first occurrence as a message suffix, or empty if unknown.
        first: String,
    },
    /// A value has the wrong type.
    #[error("{at}: {key:?} must be {expected}, not {found}")]
    WrongType {
        /// The key's location.
        at: Location,
        /// The key.
        key: String,
        /// The expected type.
        expected: &'static str,
        /// The actual type.
        found: &'static str,
    },
}

/// A location in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The file.
    pub path: PathBuf,
    /// The 1-based line number, or `None` if it cannot be determined, as in flow-style YAML.
    pub line: Option<usize>,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        self.line.map_or(Ok(()), |line| write!(f, ":{line}"))
    }
}

/// An option that the file sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The option's long name.
    pub key: String,
    /// The values, as they would be written on the command line.
    pub values: Vec<String>,
    /// The key's location.
    pub at: Location,
}

/// Reads the settings for `role` from `path`. Keys that belong only to other subcommands are skipped.
///
/// # Errors
/// Fails if the file is unreadable or malformed, or has an unknown, duplicate or mistyped key.
pub fn read(path: &Path, role: Role, catalog: &OptionCatalog) -> Result<Vec<Setting>, ConfigError> {
    let text = fs_utils::text::read(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    parse(path, &text, role, catalog)
}

/// Like [`read`], on `text`. `path` is only used for locations.
///
/// # Errors
/// As for [`read`].
pub fn parse(path: &Path, text: &str, role: Role, catalog: &OptionCatalog) -> Result<Vec<Setting>, ConfigError> {
    let syntax = |reason: String| ConfigError::Syntax { path: path.to_owned(), reason };
    // A file with only comments has no YAML document, but is a valid empty configuration.
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        return Ok(Vec::new());
    }

    let entries = match yaml::from_str::<Node>(text).map_err(|error| syntax(error.to_string()))? {
        Node::Null => Vec::new(),
        Node::Map(entries) => entries,
        other => return Err(syntax(format!("expected a mapping of options, found {}", other.type_name()))),
    };

    let reader = Reader { path, text, catalog };
    reader.check_duplicates(None, &entries)?;

    let mut top_level = Vec::new();
    let mut overrides = Vec::new();
    for (key, node) in &entries {
        let Some(section) = Role::from_name(key) else {
            top_level.extend(reader.setting(None, key, node)?.filter(|_| catalog.has(role, key)));
            continue;
        };

        let section_entries = match node {
            Node::Map(section_entries) => section_entries,
            Node::Null => continue,
            other => {
                // In k3s, `server` is the URL to join.
                let is_url = matches!(other, Node::String(text) if text.contains("://"));
                let k3s_error = reader.k3s_error(None, key).filter(|_| is_url);
                return Err(k3s_error.unwrap_or_else(|| reader.type_error(None, key, "a mapping of options", other)));
            }
        };
        reader.check_duplicates(Some(section), section_entries)?;
        for (key, node) in section_entries {
            overrides.extend(reader.setting(Some(section), key, node)?.filter(|_| section == role));
        }
    }

    top_level.retain(|setting: &Setting| overrides.iter().all(|other: &Setting| other.key != setting.key));
    top_level.extend(overrides);
    Ok(top_level)
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
    catalog: &'a OptionCatalog,
}

impl Reader<'_> {
    /// Locates the `nth` (0-based) occurrence of `key`.
    fn at(&self, section: Option<Role>, key: &str, nth: usize) -> Location {
        let line = lines_of(self.text, section.map(Role::name), key).into_iter().nth(nth);
        Location { path: self.path.to_owned(), line }
    }

    fn check_duplicates(&self, section: Option<Role>, entries: &[(String, Node)]) -> Result<(), ConfigError> {
        for (index, (key, _)) in entries.iter().enumerate() {
            if entries[..index].iter().any(|(other, _)| other == key) {
                let first =
                    self.at(section, key, 0).line.map_or(String::new(), |line| format!(" (first on line {line})"));
                return Err(ConfigError::Duplicate { at: self.at(section, key, 1), key: key.clone(), first });
            }
        }
        Ok(())
    }

    fn type_error(&self, section: Option<Role>, key: &str, expected: &'static str, found: &Node) -> ConfigError {
        ConfigError::WrongType { at: self.at(section, key, 0), key: key.to_owned(), expected, found: found.type_name() }
    }

    fn k3s_error(&self, section: Option<Role>, key: &str) -> Option<ConfigError> {
        // An option that is merely in the wrong section gets the ordinary error.
        let explanation = k3s::explain(key).filter(|_| self.catalog.option(None, key).is_none())?;
        Some(ConfigError::K3s { at: self.at(section, key, 0), key: key.to_owned(), explanation })
    }

    fn setting(&self, section: Option<Role>, key: &str, node: &Node) -> Result<Option<Setting>, ConfigError> {
        let Some(kind) = self.catalog.kind(section, key) else {
            if let Some(error) = self.k3s_error(section, key) {
                return Err(error);
            }

            let known = self.catalog.keys(section);
            let hint = nearest(key, &known).map_or(String::new(), |near| format!(" (did you mean {near:?}?)"));
            let scope = section
                .map_or("`coracle server`, `agent` or `up`".to_owned(), |role| format!("`coracle {}`", role.name()));
            let at = self.at(section, key, 0);
            let problem = format!("{key:?} is not an option of {scope}{hint}");
            return Err(ConfigError::Unknown { at, problem, known: known.join(", ") });
        };
        let type_error = |found: &Node| self.type_error(section, key, kind.description(), found);
        let values = match (kind.list, node) {
            (true, Node::List(items)) => {
                items.iter().map(|item| item.text(kind).ok_or_else(|| type_error(item))).collect()
            }
            (_, single) => single.text(kind).map(|value| vec![value]).ok_or_else(|| type_error(single)),
        };
        Ok(Some(Setting { key: key.to_owned(), values: values?, at: self.at(section, key, 0) }))
    }
}

/// Returns the lines on which `key` appears at the top level or in `section`. Assumes block style, with one key per
/// line.
fn lines_of(text: &str, section: Option<&str>, key: &str) -> Vec<usize> {
    let mut top = "";
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let trimmed = line.trim_start();
        let Some((name, _)) = trimmed.split_once(':').filter(|_| !trimmed.starts_with('#')) else { continue };
        let name = name.trim_end().trim_matches(['"', '\'']);
        let here = if line.len() == trimmed.len() {
            top = name;
            section.is_none()
        } else {
            section == Some(top)
        };
        if here && name == key {
            found.push(index + 1);
        }
    }

    found
}

/// Returns the known key closest to `key`, if it is close enough to suggest.
fn nearest<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    // Tolerate the case and underscores of environment variables and other tools.
    let normalized = key.to_ascii_lowercase().replace('_', "-");
    let allowed = (normalized.len() / 3).clamp(1, 3);
    let ranked = known.iter().map(|other| (levenshtein(&normalized, other), *other));
    ranked.min().filter(|(distance, _)| *distance <= allowed).map(|(_, other)| other)
}

/// A YAML value that preserves duplicate keys and scalar types.
#[derive(Debug, PartialEq)]
enum Node {
    Null,
    Bool(bool),
    Number(String),
    String(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null (omit the key instead)",
            Self::Bool(_) => "a boolean (quote it for a string)",
            Self::Number(_) => "a number (quote it for a string)",
            Self::String(_) => "a string",
            Self::List(_) => "a list",
            Self::Map(_) => "a mapping",
        }
    }

    /// Returns the scalar as a string if its type matches `kind`.
    fn text(&self, kind: ValueKind) -> Option<String> {
        match self {
            Self::Bool(value) if kind.is_bool() => Some(value.to_string()),
            Self::Number(value) if kind.is_number() => Some(value.clone()),
            Self::String(value) if !kind.is_bool() && !kind.is_number() => Some(value.clone()),
            _ => None,
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NodeVisitor;
        impl<'de> Visitor<'de> for NodeVisitor {
            type Value = Node;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a mapping of options")
            }
            fn visit_unit<E>(self) -> Result<Node, E> {
                Ok(Node::Null)
            }
            fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
                Ok(Node::Bool(value))
            }
            fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
                Ok(Node::Number(value.to_string()))
            }
            fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
                Ok(Node::Number(value.to_string()))
            }
            fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
                Ok(Node::Number(value.to_string()))
            }
            fn visit_str<E>(self, value: &str) -> Result<Node, E> {
                Ok(Node::String(value.to_owned()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
                let mut list = Vec::new();
                while let Some(item) = items.next_element()? {
                    list.push(item);
                }
                Ok(Node::List(list))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
                let mut map = Vec::new();
                while let Some(key) = entries.next_key()? {
                    let Node::String(key) = key else {
                        return Err(A::Error::custom(format!("a key must be an option name, not {}", key.type_name())));
                    };
                    map.push((key, entries.next_value()?));
                }
                Ok(Node::Map(map))
            }
        }

        deserializer.deserialize_any(NodeVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key, its values, and its line.
    type Entry = (String, Vec<String>, Option<usize>);

    fn parsed(role: Role, text: &str) -> Result<Vec<Entry>, String> {
        let settings = parse(Path::new("c.yaml"), text, role, &OptionCatalog::new());
        let to_entry = |setting: Setting| (setting.key, setting.values, setting.at.line);
        settings.map(|all| all.into_iter().map(to_entry).collect()).map_err(|error| error.to_string())
    }

    fn one(key: &str, values: &[&str], line: usize) -> Entry {
        (key.to_owned(), values.iter().map(|value| (*value).to_owned()).collect(), Some(line))
    }

    #[test]
    fn top_level_keys_apply_to_matching_roles_and_sections_override_them() {
        let text = "# a comment\nlisten: 10.0.0.1:6443\nmax-pods: 7\n\"tls-san\": [a, b]\nmerge-kubeconfig: true\n\
                    server:\n# note: this\n  listen: 10.0.0.2:6443\nup:\nagent:\n  join:\n  - https://a:1\n";
        let shared = [one("tls-san", &["a", "b"], 4), one("merge-kubeconfig", &["true"], 5)];
        assert_eq!(parsed(Role::Server, text), Ok([&shared[..], &[one("listen", &["10.0.0.2:6443"], 8)]].concat()));
        let up = [one("listen", &["10.0.0.1:6443"], 2), one("max-pods", &["7"], 3)];
        assert_eq!(parsed(Role::Up, text), Ok([&up[..], &shared].concat()));
        assert_eq!(parsed(Role::Agent, text), Ok(vec![one("max-pods", &["7"], 3), one("join", &["https://a:1"], 11)]));
    }

    #[test]
    fn scalar_is_accepted_as_list_and_empty_file_sets_nothing() {
        assert_eq!(parsed(Role::Server, "tls-san: a"), Ok(vec![one("tls-san", &["a"], 1)]));
        assert_eq!(parsed(Role::Server, "tls-san: []"), Ok(vec![one("tls-san", &[], 1)]));
        assert_eq!(
            parsed(Role::Server, "{listen: '1.2.3.4:5'}"),
            Ok(vec![("listen".into(), vec!["1.2.3.4:5".into()], None)])
        );
        for text in ["", "# nothing\n", "---\n"] {
            assert_eq!(parsed(Role::Server, text), Ok(Vec::new()), "{text:?}");
        }
    }

    #[test]
    fn errors_name_location_and_expected_value() {
        for (text, expected) in [
            (
                "listen: a\nlisen: b",
                &["c.yaml:2", "\"lisen\"", "did you mean \"listen\"", "valid keys are", "max-pods"][..],
            ),
            ("dataDir: x", &["c.yaml:1", "\"dataDir\"", "did you mean \"data-dir\""]),
            ("TLS_SAN: x", &["did you mean \"tls-san\""]),
            ("quux: 1", &["c.yaml:1: \"quux\" is not an option of `coracle server`, `agent` or `up`; valid keys are"]),
            ("config: x", &["\"config\" is not an option"]),
            ("agent:\n  lisen: x", &["c.yaml:2", "of `coracle agent`"]),
            ("agent:\n  tls-san: x", &["c.yaml:2: \"tls-san\" is not an option of `coracle agent`", "valid keys are"]),
            ("listen: a\nmax-pods: 1\nlisten: b", &["c.yaml:3", "duplicate key \"listen\" (first on line 1)"]),
            ("server:\n  listen: a\n  listen: b", &["c.yaml:3", "duplicate key"]),
            ("max-pods: many", &["c.yaml:1: \"max-pods\" must be a number, not a string"]),
            ("max-pods: [1]", &["must be a number, not a list"]),
            ("merge-kubeconfig: 1", &["must be a boolean, not a number"]),
            ("node-name: 7", &["must be a string, not a number (quote it for a string)"]),
            ("node-name:", &["must be a string, not null (omit the key instead)"]),
            ("join: {a: b}", &["must be a string or a list of strings, not a mapping"]),
            ("join: [[a]]", &["must be a string or a list of strings, not a list"]),
            ("server: x", &["c.yaml:1: \"server\" must be a mapping of options, not a string"]),
            ("- a", &["c.yaml: expected a mapping of options, found a list"]),
            ("7: a", &["a key must be an option name, not a number"]),
            ("listen: [", &["c.yaml", "line 2"]),
            ("listen: a\n---\nlisten: b", &["c.yaml"]),
        ] {
            // Every section is validated for every role, so that a mistake is found early.
            for role in Role::ALL {
                let error = parsed(role, text).expect_err(text);
                for part in expected {
                    assert!(error.contains(part), "{part:?} is not in {error:?}");
                }
            }
        }

        let missing =
            read(Path::new("/nonexistent/c.yaml"), Role::Up, &OptionCatalog::new()).expect_err("file is missing");
        assert!(missing.to_string().contains("/nonexistent/c.yaml"), "{missing}");
    }

    #[test]
    fn distance_counts_single_character_edits() {
        for (one, other, edits) in [("", "abc", 3), ("abc", "abc", 0), ("abc", "ac", 1), ("kitten", "sitting", 3)] {
            assert_eq!((levenshtein(one, other), levenshtein(other, one)), (edits, edits), "{one} {other}");
        }
    }
}
