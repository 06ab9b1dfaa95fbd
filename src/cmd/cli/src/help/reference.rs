//! Generates `docs/reference/cli.md` from the clap definitions.

use clap::{Arg, Args, Command, builder::StyledStr};
use cli_base::cluster::ClusterOptions;
use client::help::{examples_of, join};
use daemon::Role;

use super::tests::visible_commands;
use crate::{
    config::OptionCatalog,
    generated_docs::{self, escape},
};

#[test]
fn documentation_matches_commands() {
    let catalog = OptionCatalog::new();
    let sections: Vec<String> =
        visible_commands().iter().map(|(path, command)| section(path, command, &catalog)).collect();

    generated_docs::check("reference/cli.md", "commands", &sections.join("\n"));

    let flags = Vec::from_iter(cluster_flags().get_arguments().map(|flag| [synopsis(flag), description(flag)]));
    generated_docs::check("reference/cli.md", "cluster flags", &table(["Flag", "Description"], flags).expect("flags"));
}

/// Returns a command with only the flags that select a cluster.
fn cluster_flags() -> Command {
    let mut command = ClusterOptions::augment_args(Command::new("coracle").disable_help_flag(true));
    command.build();
    command
}

/// Renders one command. Each block ends with a newline, and blank lines separate the blocks.
fn section(path: &str, command: &Command, catalog: &OptionCatalog) -> String {
    let level = if path.contains(' ') { "###" } else { "##" };
    let mut blocks = vec![
        format!("{level} {}\n", title(path)),
        format!("{}\n", sentence(command.get_long_about().or(command.get_about()))),
        usage(command),
    ];

    blocks.extend(subcommands(path, command));
    blocks.extend(examples(path));
    match path.strip_prefix("config show ") {
        Some(role) => blocks.push(format!("It takes the options of {}.\n", link(role))),
        None => blocks.extend(options(path, command, catalog)),
    }
    blocks.join("\n")
}

fn title(path: &str) -> String {
    format!("coracle {path}").trim_end().to_owned()
}

fn link(path: &str) -> String {
    let title = title(path);
    format!("[`{title}`](#{})", title.replace(' ', "-"))
}

/// Restores the final period, which clap removes from a doc comment.
fn sentence(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    format!("{}.", escape(text.trim_end().trim_end_matches('.')))
}

fn usage(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let lines: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    format!("```\n{}\n```\n", lines.join("\n"))
}

fn subcommands(path: &str, command: &Command) -> Option<String> {
    let visible = command.get_subcommands().filter(|child| !child.is_hide_set());
    table(["Command", "Description"], visible.map(|child| [link(&join(path, child)), sentence(child.get_about())]))
}

fn examples(path: &str) -> Option<String> {
    let examples: Vec<String> =
        examples_of(path).iter().map(|(purpose, line)| format!("# {purpose}\n{line}\n")).collect();
    (!examples.is_empty()).then(|| format!("```sh\n{}```\n", examples.join("\n")))
}

/// Describes the arguments, but only lists the cluster flags, and those in `configuration.md` under their headings.
fn options(path: &str, command: &Command, catalog: &OptionCatalog) -> Vec<String> {
    let cluster_flags = cluster_flags();
    let mut selection = Vec::new();
    let mut described = Vec::new();
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for argument in command.get_arguments() {
        let name = argument.get_long().unwrap_or_default();
        let is_configuration = Role::ALL.into_iter().any(|role| {
            catalog.option(Some(role), name).is_some_and(|option| option.get_help() == argument.get_help())
        });
        // The options that every command inherits appear once, under `coracle`.
        let is_inherited = argument.is_global_set() && is_configuration && !path.is_empty();
        if argument.is_hide_set() || name == "help" || is_inherited {
            continue;
        }

        if cluster_flags.get_arguments().any(|flag| flag.get_help() == argument.get_help()) {
            selection.push(format!("`--{name}`"));
            continue;
        }
        if !is_configuration {
            described.push([synopsis(argument), description(argument)]);
            continue;
        }
        let heading = argument.get_help_heading().unwrap_or("General");
        let flag = format!("`--{name}`");
        match groups.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, flags)) => flags.push(flag),
            None => groups.push((heading, vec![flag])),
        }
    }

    if !selection.is_empty() {
        described.push([selection.join(", "), "See [Cluster flags](#cluster-flags).".to_owned()]);
    }
    let groups = groups.into_iter().map(|(heading, flags)| [heading.to_owned(), flags.join(", ")]);
    let linked = table(["Group", "Options, described in [Configuration](configuration.md#all-options)"], groups);
    table(["Argument", "Description"], described).into_iter().chain(linked).collect()
}

fn synopsis(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    format!("`{short}{argument}`").replace('|', "\\|")
}

fn description(argument: &Arg) -> String {
    let mut text = sentence(argument.get_help());

    let values: Vec<String> =
        argument.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    if !values.is_empty() {
        text += &format!(" Values: {}.", values.join(", "));
    }
    if let [default] = argument.get_default_values()
        && argument.get_action().takes_values()
        && !default.is_empty()
    {
        text += &format!(" Default: `{}`.", default.display());
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(" Environment: `{}`.", variable.display());
    }
    text
}

/// Returns `None` if there are no rows.
fn table(header: [&str; 2], rows: impl IntoIterator<Item = [String; 2]>) -> Option<String> {
    let rows: String = rows.into_iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
    (!rows.is_empty()).then(|| format!("| {} |\n|---|---|\n{rows}", header.join(" | ")))
}
