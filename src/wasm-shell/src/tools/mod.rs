//! The built-in tools. Each has a subset of its POSIX or GNU options, and rejects the others.

mod environment;
mod files;
mod grep;
mod ls;
mod stat;
mod tar;
mod test;
mod text;

use std::{fmt::Display, future::ready, io, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};

use crate::{
    fs::describe,
    options::Options,
    process::{EXIT_CANNOT_EXECUTE, EXIT_USAGE, Process},
    sh,
};

/// An exit code, or an error that ends the tool.
pub(crate) type ToolResult = Result<i32, ToolError>;
pub(crate) type Tool = fn(&Process) -> LocalBoxFuture<'_, ToolResult>;

const TOOLS: &[(&str, Tool)] = &[
    ("[", |process| ready(test::bracket(process)).boxed_local()),
    ("cat", |process| text::cat(process).boxed_local()),
    ("echo", |process| text::echo(process).boxed_local()),
    ("env", |process| environment::env(process).boxed_local()),
    ("false", |_| ready(Ok(1)).boxed_local()),
    ("grep", |process| grep::grep(process).boxed_local()),
    ("ls", |process| ls::ls(process).boxed_local()),
    ("mkdir", |process| files::mkdir(process).boxed_local()),
    ("printenv", |process| environment::printenv(process).boxed_local()),
    ("pwd", |process| environment::pwd(process).boxed_local()),
    ("rm", |process| files::rm(process).boxed_local()),
    ("sh", |process| sh::sh(process).boxed_local()),
    ("sleep", |process| sleep(process).boxed_local()),
    ("stat", |process| stat::stat(process).boxed_local()),
    ("tail", |process| text::tail(process).boxed_local()),
    ("tar", |process| tar::tar(process).boxed_local()),
    ("test", |process| ready(test::test(process)).boxed_local()),
    ("touch", |process| files::touch(process).boxed_local()),
    ("true", |_| ready(Ok(0)).boxed_local()),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum ToolError {
    #[error("{0}")]
    Usage(String),
    #[error("{}", describe(.0))]
    Io(#[from] io::Error),
    #[error("{path}: {}", describe(.source))]
    File { path: String, source: io::Error },
    #[error("failed to start: {0}")]
    Start(io::Error),
}

impl ToolError {
    pub fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub fn unsupported_option(option: impl Display) -> Self {
        Self::Usage(format!("unsupported option {option}"))
    }

    pub fn file(path: &str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.to_owned(), source }
    }

    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Usage(_) => EXIT_USAGE,
            Self::Io(_) | Self::File { .. } => 1,
            Self::Start(_) => EXIT_CANNOT_EXECUTE,
        }
    }
}

/// Finds a tool by its name, or by its path in `/bin` or `/usr/bin`.
pub(crate) fn find(command: &str) -> Option<Tool> {
    let name = ["/bin/", "/usr/bin/"].iter().find_map(|dir| command.strip_prefix(dir)).unwrap_or(command);
    TOOLS.iter().find(|(tool, _)| *tool == name).map(|(_, tool)| *tool)
}

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    TOOLS.iter().map(|(name, _)| *name)
}

async fn sleep(process: &Process) -> ToolResult {
    let mut seconds = 0.0;
    for operand in Options::parse(process.args(), "")?.required_operands()? {
        let units = [('s', 1.0), ('m', 60.0), ('h', 3600.0), ('d', 86400.0)];
        let with_unit = units.into_iter().find_map(|(suffix, unit)| Some((operand.strip_suffix(suffix)?, unit)));
        let (number, unit) = with_unit.unwrap_or((operand, 1.0));
        let number = number.parse::<f64>().ok().filter(|number| *number >= 0.0);
        seconds += unit * number.ok_or_else(|| ToolError::usage(format!("invalid time interval {operand:?}")))?;
    }

    tokio::time::sleep(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)).await;
    Ok(0)
}
