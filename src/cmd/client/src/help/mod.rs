//! The examples in `--help`, which the man pages and `docs/reference/cli.md` also show.

mod examples;

use std::fmt::Write;

use clap::{
    Command,
    builder::{StyledStr, Styles},
};

pub use self::examples::{EXAMPLES, Example};

/// Help wraps at the terminal's width, up to this many columns.
pub const WIDTH_MAX: usize = 120;

/// The examples section of `coracle --help`.
pub fn root_examples() -> StyledStr {
    render(examples_of(""))
}

/// Adds an examples section to a subcommand of `coracle` and to all commands below it.
pub fn add_examples(command: Command) -> Command {
    add_examples_below("", command)
}

fn add_examples_below(parent: &str, command: Command) -> Command {
    let path = join(parent, &command);
    let mut examples = examples_of(&path).to_vec();
    // A group such as `coracle token` shows the first example of each of its subcommands.
    if examples.is_empty() {
        examples.extend(command.get_subcommands().filter_map(|child| examples_of(&join(&path, child)).first()));
    }

    let command = command.mut_subcommands(|child| add_examples_below(&path, child));
    if examples.is_empty() { command } else { command.after_help(render(&examples)) }
}

/// Returns the path of `command`: the words between `coracle` and its options.
pub fn join(parent: &str, command: &Command) -> String {
    if parent.is_empty() { command.get_name().to_owned() } else { format!("{parent} {}", command.get_name()) }
}

/// Returns the examples of the command at `path`.
pub fn examples_of(path: &str) -> &'static [Example] {
    EXAMPLES.iter().find(|(candidate, _)| *candidate == path).map_or(&[], |(_, examples)| examples)
}

/// Formats an examples section.
pub fn render(examples: &[Example]) -> StyledStr {
    let header = *Styles::default().get_header();
    let examples: Vec<_> = examples.iter().map(|(purpose, line)| format!("  # {purpose}\n  {line}")).collect();

    let mut text = StyledStr::new();
    write!(text, "{header}Examples:{header:#}\n{}", examples.join("\n\n")).expect("writing to a string cannot fail");
    text
}
