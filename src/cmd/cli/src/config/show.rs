//! `coracle config show`: prints the effective options of a subcommand.

use clap::{Args, Subcommand, ValueEnum};
use cli_base::output::print_line;
use daemon::{Agent, Role, Server, Up};
use serde_json::{Value, json};

use super::{EffectiveOption, EffectiveOptions};
use crate::HostError;

/// Arguments of `coracle config show`.
#[derive(Debug, Args)]
pub struct Show {
    /// Output format. The YAML output is a valid configuration file, with each value's source as a comment
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Yaml)]
    output: Output,
    /// The subcommand and its flags. Defaults to `up`
    #[command(subcommand)]
    role: Option<Target>,
}

/// A subcommand that is parsed but not run.
#[derive(Debug, Subcommand)]
enum Target {
    /// Print the effective options of `coracle server`
    Server(Box<Server>),
    /// Print the effective options of `coracle agent`
    Agent(Box<Agent>),
    /// Print the effective options of `coracle up`
    Up(Box<Up>),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Output {
    Yaml,
    Json,
}

impl Show {
    pub(super) fn run(self, effective: &EffectiveOptions) -> Result<(), HostError> {
        // This subcommand is also the check before a reload.
        match &self.role {
            Some(Target::Server(server)) => daemon::check_running(&server.options.data_dir, None)?,
            Some(Target::Agent(agent)) => daemon::check_running(&agent.data_dir, Some(&agent.options))?,
            Some(Target::Up(up)) => daemon::check_running(&up.server.data_dir, Some(&up.agent))?,
            None => {}
        }

        match self.output {
            Output::Yaml => print_line(yaml(effective)?.trim_end()),
            Output::Json => print_line(&json(effective).to_string()),
        }
        Ok(())
    }
}

/// Renders the options as an equivalent configuration file.
pub(super) fn yaml(effective: &EffectiveOptions) -> Result<String, HostError> {
    let role = effective.role.map_or("", Role::name);
    let mut text = match effective.file() {
        Some(file) => format!("# coracle {role}, with {}\n", file.display()),
        None => format!("# coracle {role}, without a configuration file\n"),
    };

    for option in &effective.options {
        let value = value(option);
        if value.is_null() {
            text += &format!("# {}:  # not set\n", option.key);
            continue;
        }
        let entry = yaml::to_string(&json!({option.key.as_str(): value}))
            .map_err(|source| HostError::SerializeOption { key: option.key.clone(), source })?;
        let (first, rest) = entry.split_once('\n').unwrap_or((&entry, ""));
        text += &format!("{first}  # {}\n{rest}", option.source);
    }
    Ok(text)
}

/// Renders the options for `-o json`.
pub(super) fn json(effective: &EffectiveOptions) -> Value {
    let options = effective
        .options
        .iter()
        .map(|option| json!({"name": option.key, "value": value(option), "source": option.source.to_string()}));
    json!({"verb": effective.role.map(Role::name), "file": effective.file(), "options": options.collect::<Vec<_>>()})
}

fn value(option: &EffectiveOption) -> Value {
    let typed = |text: &String| match (option.kind.is_bool(), option.kind.is_number()) {
        (true, _) => text.parse().map_or(Value::Null, Value::Bool),
        (_, true) => text.parse::<u64>().map_or(Value::Null, Value::from),
        _ => Value::from(text.as_str()),
    };

    match option.values.as_slice() {
        values if option.kind.list => values.iter().map(typed).collect(),
        [] => Value::Null,
        [only] => typed(only),
        // A single-valued option has at most one value.
        [.., last] => typed(last),
    }
}
