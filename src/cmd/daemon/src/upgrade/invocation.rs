//! Finds the role and the data directory of a command line without validating it. The launcher cannot use the ordinary
//! parser, because the options may be those of a later release.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::PathBuf,
};

use fs_utils::data_dir;
use yaml::Value;

use crate::config::{DEFAULT_FILE, Role};

/// The options that may precede the subcommand and take a value.
const GLOBAL_OPTIONS: [&str; 2] = ["--log", "--log-format"];

/// A command line, without the program's name.
pub struct Invocation<'a>(pub &'a [OsString]);

impl Invocation<'_> {
    pub fn subcommand(&self) -> Option<&str> {
        let mut words = self.0.iter().map(|word| word.to_str());
        loop {
            let word = words.next()??;
            if GLOBAL_OPTIONS.contains(&word) {
                words.next();
            } else if !word.starts_with('-') {
                return Some(word);
            }
        }
    }

    pub fn role(&self) -> Option<Role> {
        self.subcommand().and_then(Role::from_name)
    }

    /// Returns the data directory of a role. For another subcommand, returns those of all roles that have one
    /// configured.
    pub fn data_dirs(&self, environment: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
        if let Some(dir) = self.path("--data-dir", environment("CORACLE_DATA_DIR")) {
            return vec![dir];
        }

        let config: Value = yaml::from_str(&self.config_text(environment)).unwrap_or_default();
        let configured = |role: Role| {
            config[role.name()]["data-dir"].as_str().or_else(|| config["data-dir"].as_str()).map(PathBuf::from)
        };

        match self.role() {
            Some(Role::Agent) => vec![configured(Role::Agent).unwrap_or_else(|| data_dir::AGENT_DEFAULT.into())],
            Some(role) => vec![configured(role).unwrap_or_else(|| data_dir::SERVER_DEFAULT.into())],
            None => [Role::Up, Role::Server, Role::Agent].into_iter().filter_map(configured).collect(),
        }
    }

    /// Returns the content of the configuration file, or nothing if it is unreadable.
    pub fn config_text(&self, environment: impl Fn(&str) -> Option<OsString>) -> String {
        let file = self.path("--config", environment("CORACLE_CONFIG")).unwrap_or_else(|| DEFAULT_FILE.into());
        fs_utils::text::read(&file).unwrap_or_default()
    }

    fn path(&self, flag: &str, variable: Option<OsString>) -> Option<PathBuf> {
        self.flag(flag).map(PathBuf::from).or_else(|| variable.map(PathBuf::from))
    }

    fn flag(&self, name: &str) -> Option<&OsStr> {
        let mut words = self.0.iter().take_while(|word| *word != "--");
        loop {
            match words.next()?.as_bytes().strip_prefix(name.as_bytes()) {
                Some([]) => return words.next().map(OsString::as_os_str),
                Some([b'=', value @ ..]) => return Some(OsStr::from_bytes(value)),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dirs(line: &str, config: &str, variable: Option<&str>) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().expect("create file");
        std::fs::write(&file, config).expect("write file");
        let environment = |name: &str| match name {
            "CORACLE_CONFIG" => Some(file.path().into()),
            _ => variable.map(Into::into),
        };

        let words = Vec::from_iter(line.split(' ').map(OsString::from));
        Invocation(&words).data_dirs(environment).iter().map(|dir| dir.display().to_string()).collect()
    }

    #[test]
    fn data_directory_has_the_precedence_of_any_option() {
        let config = "data-dir: top\nagent: {data-dir: section}";

        assert_eq!(data_dirs("agent --data-dir flag", config, Some("variable")), ["flag"]);
        assert_eq!(data_dirs("agent --data-dir=flag", config, None), ["flag"]);
        assert_eq!(data_dirs("agent", config, Some("variable")), ["variable"]);
        assert_eq!(data_dirs("--log up agent", config, None), ["section"]);
        assert_eq!(data_dirs("server", config, None), ["top"]);
        assert_eq!(data_dirs("agent", "", None), ["coracle-agent"]);
    }

    #[test]
    fn options_of_a_later_release_are_tolerated() {
        assert_eq!(data_dirs("up --warp-drive 9", "warp-core: {a: [1]}\ndata-dir: top", None), ["top"]);
    }

    #[test]
    fn other_subcommands_ignore_the_working_directory() {
        assert_eq!(data_dirs("token create --role agent", "agent: {data-dir: section}", None), ["section"]);
        assert!(data_dirs("exec app -- ls --data-dir x", "[not, a, map]", None).is_empty());
    }
}
