//! Tests of the help against the real commands.

use clap::{Command, CommandFactory, FromArgMatches, error::ErrorKind};
use client::{
    help::{EXAMPLES, join, render},
    standalone,
};

use crate::{Arguments, config};

const UNGROUPED_OPTIONS_MAX: usize = 12;

/// Returns the path and definition of every visible command, in the order of `--help`.
pub(super) fn visible_commands() -> Vec<(String, Command)> {
    fn collect(path: String, command: &Command, found: &mut Vec<(String, Command)>) {
        found.push((path.clone(), command.clone()));
        for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
            collect(join(&path, child), child, found);
        }
    }

    let mut root = Arguments::command().disable_help_subcommand(true);
    root.build();
    let mut found = Vec::new();
    collect(String::new(), &root, &mut found);
    found
}

/// Returns the words of each `coracle` invocation in a shell command line without quotes.
fn invocations(line: &str) -> Vec<Vec<&str>> {
    assert!(!line.contains(['"', '\'', '\\']), "quoting is not supported: {line}");
    let words: Vec<&str> = line.split(' ').collect();
    let parts = words.split(|word| ["|", "&&", ">"].contains(word));
    parts.filter(|words| words.first() == Some(&"coracle")).map(<[_]>::to_vec).collect()
}

/// Returns the help that a command line prints.
fn help(words: &[&str]) -> String {
    let merged = config::merge(words.iter().map(Into::into)).expect("help reads no configuration file");
    let error = Arguments::command().try_get_matches_from(merged.arguments).expect_err("help ends parsing");
    assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{words:?}: {error}");
    error.to_string()
}

fn ungrouped_options(command: &Command) -> Vec<&str> {
    let ungrouped =
        command.get_arguments().filter(|option| !option.is_hide_set() && option.get_help_heading().is_none());
    ungrouped.filter_map(clap::Arg::get_long).collect()
}

#[test]
fn every_example_parses() {
    for (_, line) in EXAMPLES.iter().flat_map(|(_, examples)| *examples) {
        for words in invocations(line) {
            match Arguments::command().try_get_matches_from(words) {
                Ok(matches) => assert!(Arguments::from_arg_matches(&matches).is_ok(), "{line}"),
                Err(error) => assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}"),
            }
        }
    }
}

#[test]
fn every_example_invokes_its_own_command() {
    let commands = visible_commands();
    for (path, examples) in EXAMPLES {
        assert!(commands.iter().any(|(known, _)| known == path), "`coracle {path}` is not a visible command");

        let prefix: Vec<&str> = ["coracle"].into_iter().chain(path.split_whitespace()).collect();
        for (_, line) in *examples {
            assert!(invocations(line).iter().any(|words| words.starts_with(&prefix)), "{path}: {line}");
        }
    }
}

#[test]
fn every_visible_command_shows_an_example() {
    for (path, command) in visible_commands() {
        let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        assert!(text.contains(&format!("coracle {path}")), "add an example of `coracle {path}` to help/examples.rs");
    }
}

#[test]
fn client_binary_has_or_explains_every_command() {
    let client = standalone::Arguments::command();
    for (path, _) in visible_commands() {
        let words = Vec::from_iter(path.split_whitespace());
        let is_present = words.iter().try_fold(&client, |parent, word| parent.find_subcommand(word)).is_some();
        assert_ne!(is_present, standalone::host_command(&words).is_some(), "`coracle {path}`");
    }
}

#[test]
fn examples_fit_80_columns() {
    for (_, examples) in EXAMPLES {
        for line in render(examples).to_string().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }
}

#[test]
fn few_options_are_outside_a_heading() {
    for (path, command) in visible_commands() {
        let ungrouped = ungrouped_options(&command);
        assert!(ungrouped.len() <= UNGROUPED_OPTIONS_MAX, "set a help_heading in `coracle {path}`: {ungrouped:?}");
    }
}

#[test]
fn heading_of_a_flattened_struct_does_not_capture_general_options() {
    let (_, up) = visible_commands().into_iter().find(|(path, _)| path == "up").expect("a visible command");
    assert_eq!(ungrouped_options(&up), ["data-dir", "manifests-dir", "merge-kubeconfig", "config", "help"]);
}

#[test]
fn every_client_command_takes_context_and_local() {
    for (path, command) in visible_commands() {
        let has = |flag: &str| command.get_arguments().any(|option| option.get_long() == Some(flag));
        assert!(!has("kubeconfig") || (has("context") && has("local")), "flatten ClusterSelector in `coracle {path}`");
    }
}

#[test]
fn help_subcommand_prints_the_same_as_the_flag() {
    for (path, _) in visible_commands() {
        let path: Vec<&str> = path.split_whitespace().collect();
        let subcommand = help(&[&["coracle", "help"], &path[..]].concat());
        let flag = help(&[&["coracle"], &path[..], &["--help"]].concat());
        assert_eq!(subcommand, flag, "{path:?}");
    }
}

#[test]
fn help_wraps_to_the_terminal() {
    let (_, up) = visible_commands().into_iter().find(|(path, _)| path == "up").expect("a visible command");
    let text = up.term_width(80).render_help().to_string();

    // A default without spaces, such as that of `--eviction-hard`, cannot be wrapped.
    let too_long: Vec<&str> = text.lines().filter(|line| line.len() > 80 && line.trim().contains(' ')).collect();
    assert!(too_long.is_empty(), "{too_long:#?}");
}
