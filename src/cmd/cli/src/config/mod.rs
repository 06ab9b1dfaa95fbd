//! Merges the options of `server`, `agent` and `up` from the command line, the environment and a configuration file.
//!
//! Each option is defined once, as a clap argument. A setting from the file is appended to the command line as a flag,
//! unless the command line or the environment already sets it, and then everything is parsed together. So values from
//! the file get the same types, defaults and validation as flags.

mod file;
pub mod k3s;
mod options;
mod show;

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use clap::{
    Arg, ArgMatches, CommandFactory, FromArgMatches, Subcommand,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};
use cli_base::CliError;
use daemon::{ConfigFile, DEFAULT_FILE, Role};

pub use self::{file::ConfigError, options::OptionCatalog};
use self::{
    file::{Location, Setting},
    options::ValueKind,
    show::Show,
};
use crate::{Arguments, HostError};

/// The prefix of the environment variables that set options.
const ENV_PREFIX: &str = "CORACLE_";
/// The subcommand path of `coracle config show`.
const SHOW: [&str; 2] = ["config", "show"];

/// Subcommands of `coracle config`.
#[derive(Debug, Subcommand)]
pub enum Config {
    /// Print the effective options of a subcommand and the source of each value
    Show(Show),
}

impl Config {
    pub(crate) fn run(self, effective: &EffectiveOptions) -> Result<(), HostError> {
        let Self::Show(show) = self;
        show.run(effective)
    }
}

/// A command line with the settings of the configuration file appended.
pub struct MergedArguments {
    /// The complete argument list.
    pub arguments: Vec<OsString>,
    path: Vec<&'static str>,
    file: Option<PathBuf>,
    settings: Vec<Setting>,
}

/// Appends the configuration file's settings to a command line. Subcommands without a configuration file are left
/// unchanged.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn merge(arguments: impl IntoIterator<Item = OsString>) -> Result<MergedArguments, ConfigError> {
    let mut merged = MergedArguments {
        arguments: arguments.into_iter().collect(),
        path: Vec::new(),
        file: None,
        settings: Vec::new(),
    };

    // Validation happens later, on the merged arguments. `--help` needs no file.
    let parse = |arguments: &[OsString]| Arguments::command().ignore_errors(true).try_get_matches_from(arguments);
    let Ok(mut matches) = parse(&merged.arguments) else { return Ok(merged) };
    if subcommand_matches_at(&matches, &SHOW).is_some_and(|show| show.subcommand_name().is_none()) {
        merged.add(Role::Up.name().into());
        match parse(&merged.arguments) {
            Ok(with_role) => matches = with_role,
            Err(_) => return Ok(merged),
        }
    }

    let Some((role, path, role_matches)) = selected_role(&matches) else { return Ok(merged) };
    merged.path = path;
    let named = ConfigFile::from_arg_matches(role_matches).ok().and_then(|named| named.config);
    merged.file = named.or_else(default_file);

    let Some(file) = &merged.file else { return Ok(merged) };
    let catalog = OptionCatalog::new();
    let settings = file::read(file, role, &catalog)?;
    for setting in settings {
        let Some(option) = catalog.option(Some(role), &setting.key) else { continue };
        let on_command_line = role_matches.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine);
        let in_environment = option.get_env().is_some_and(|name| std::env::var_os(name).is_some());
        if on_command_line || in_environment {
            continue;
        }

        flags(option, &setting).into_iter().for_each(|flag| merged.add(flag));
        merged.settings.push(setting);
    }

    Ok(merged)
}

/// Returns the flags that a setting stands for.
fn flags(option: &Arg, setting: &Setting) -> Vec<OsString> {
    let is_switch = matches!(option.get_action(), clap::ArgAction::SetTrue);
    let flags = setting.values.iter().filter_map(|value| match (is_switch, value.as_str()) {
        (true, "true") => Some(format!("--{}", setting.key)),
        (true, _) => None,
        (false, value) => Some(format!("--{}={value}", setting.key)),
    });
    flags.map(OsString::from).collect()
}

/// The reason that [`parse_text`] failed.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    /// A key or the type of a value is invalid.
    #[error(transparent)]
    File(#[from] ConfigError),
    /// A value or a combination of options is invalid.
    #[error("{}", summary(.0))]
    Flags(clap::Error),
}

/// Returns a clap error on one line, without its usage.
fn summary(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    lines.map(str::trim).collect::<Vec<_>>().join(" ")
}

/// Parses the content of a configuration file as `role` does at its start, and returns that subcommand's matches.
///
/// # Errors
/// Fails if the role would reject the file.
pub fn parse_text(text: &str, role: Role) -> Result<ArgMatches, Rejection> {
    let catalog = OptionCatalog::new();
    let mut arguments = vec![OsString::from("coracle"), OsString::from(role.name())];
    for setting in file::parse(Path::new("config.yaml"), text, role, &catalog)? {
        if let Some(option) = catalog.option(Some(role), &setting.key) {
            arguments.extend(flags(option, &setting));
        }
    }

    let mut matches = Arguments::command().try_get_matches_from(arguments).map_err(Rejection::Flags)?;
    Ok(matches.remove_subcommand().map(|(_, role_matches)| role_matches).unwrap_or_default())
}

/// Returns the `data-dir` values that the configuration file sets for `roles`.
///
/// # Errors
/// Fails if the file is invalid. An unreadable file is ignored.
pub fn data_dirs(roles: &[Role]) -> Result<Vec<PathBuf>, ConfigError> {
    paths("data-dir", roles)
}

/// Returns the paths that the configuration file sets as `key` for `roles`.
///
/// # Errors
/// Fails if the file is invalid. An unreadable file is ignored.
pub fn paths(key: &str, roles: &[Role]) -> Result<Vec<PathBuf>, ConfigError> {
    let named = std::env::var_os("CORACLE_CONFIG").map(PathBuf::from);
    let Some(file) = named.or_else(default_file) else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for role in roles {
        match file::read(&file, *role, &OptionCatalog::new()) {
            Ok(settings) => {
                let matching = settings.into_iter().filter(|setting| setting.key == key);
                found.extend(matching.flat_map(|setting| setting.values).map(PathBuf::from));
            }
            Err(ConfigError::Read { .. }) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(found)
}

fn default_file() -> Option<PathBuf> {
    Some(PathBuf::from(DEFAULT_FILE)).filter(|default| default.exists())
}

/// Returns the role that the command line selects, its subcommand path and its matches.
fn selected_role(matches: &ArgMatches) -> Option<(Role, Vec<&'static str>, &ArgMatches)> {
    let show_matches = subcommand_matches_at(matches, &SHOW);
    let (name, role_matches) = show_matches.unwrap_or(matches).subcommand()?;
    let role = Role::from_name(name)?;
    let prefix = if show_matches.is_some() { &SHOW[..] } else { &[] };
    Some((role, prefix.iter().copied().chain([role.name()]).collect(), role_matches))
}

fn subcommand_matches_at<'a>(matches: &'a ArgMatches, path: &[&str]) -> Option<&'a ArgMatches> {
    path.iter().try_fold(matches, |matches, name| matches.subcommand_matches(name))
}

impl MergedArguments {
    /// Appends an argument, before `--` if there is one.
    fn add(&mut self, argument: OsString) {
        let end = self.arguments.iter().position(|argument| argument == "--").unwrap_or(self.arguments.len());
        self.arguments.insert(end, argument);
    }

    /// If a clap error concerns an option from the file or the environment, returns an error that says where it was
    /// set. For a flag of k3s, the error names its equivalent.
    pub fn explain_error(&self, error: &clap::Error) -> Option<CliError> {
        if error.kind() == ErrorKind::UnknownArgument
            && !self.path.is_empty()
            && let Some(flag) = error.get(ContextKind::InvalidArg).map(ToString::to_string)
            && let Some(explanation) = flag.strip_prefix("--").and_then(k3s::explain)
        {
            return Some(CliError::Usage(format!("{flag} {explanation}")));
        }

        let text = error.to_string();
        let first = text.lines().next()?;
        let mentions = |key: &str| {
            let flag = format!("--{key}");
            // Do not match a longer flag with the same prefix.
            first.match_indices(&flag).any(|(at, _)| {
                !first[at + flag.len()..].starts_with(|next: char| next.is_alphanumeric() || next == '-')
            })
        };
        let in_file = self.settings.iter().filter(|setting| mentions(&setting.key));
        let mut sources: Vec<String> =
            in_file.map(|setting| format!("{} is set at {}", setting.key, setting.at)).collect();
        for (name, _) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with(ENV_PREFIX)) else { continue };
            let key = name[ENV_PREFIX.len()..].to_ascii_lowercase().replace('_', "-");
            let flag = format!("--{key}");
            let on_command_line =
                |word: &OsString| word.to_str().is_some_and(|word| word.split('=').next() == Some(flag.as_str()));
            if mentions(&key) && !self.arguments.iter().any(on_command_line) {
                sources.push(format!("{key} is set by {name}"));
            }
        }

        let reason = first.strip_prefix("error: ").unwrap_or(first);
        (!sources.is_empty()).then(|| CliError::Usage(format!("{reason} ({})", sources.join(", "))))
    }

    /// Collects the effective options. The result is empty for a subcommand without a configuration file.
    pub fn effective(&self, matches: &ArgMatches) -> EffectiveOptions {
        let options = subcommand_matches_at(matches, &self.path)
            .and_then(|role_matches| Some((Role::from_name(self.path.last()?)?, role_matches)));
        let Some((role, role_matches)) = options else {
            return EffectiveOptions { role: None, file: None, options: Vec::new() };
        };
        let catalog = OptionCatalog::new();
        let options = catalog.options(role).map(|option| {
            let key = option.get_long().unwrap_or_default();
            let id = option.get_id().as_str();
            let setting = self.settings.iter().find(|setting| setting.key == key);
            let values =
                role_matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy().into_owned());

            let source = match (role_matches.value_source(id), setting) {
                (_, Some(setting)) => Source::File(setting.at.clone()),
                (Some(ValueSource::CommandLine), None) => Source::Flag,
                (Some(ValueSource::EnvVariable), None) => {
                    Source::Variable(option.get_env().map(OsStr::to_os_string).unwrap_or_default())
                }
                _ => Source::Default,
            };
            EffectiveOption { key: key.to_owned(), kind: ValueKind::of(option), values: values.collect(), source }
        });
        EffectiveOptions { role: Some(role), file: self.file.clone(), options: options.collect() }
    }
}

/// Every option of a role, with its value and source.
#[derive(Debug)]
pub struct EffectiveOptions {
    role: Option<Role>,
    file: Option<PathBuf>,
    options: Vec<EffectiveOption>,
}

impl EffectiveOptions {
    /// The configuration file that was read, if any.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }
}

/// One option with its effective value.
#[derive(Debug)]
struct EffectiveOption {
    key: String,
    kind: ValueKind,
    values: Vec<String>,
    source: Source,
}

/// The origin of an option's value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Flag,
    Variable(OsString),
    File(Location),
    Default,
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Flag => f.write_str("flag"),
            Self::Variable(name) => write!(f, "env {}", name.to_string_lossy()),
            Self::File(at) => write!(f, "{at}"),
            Self::Default => f.write_str("default"),
        }
    }
}

#[cfg(test)]
mod tests;
