//! A subset of the POSIX shell.

mod ast;
mod builtins;
mod expand;
mod fields;
#[cfg(test)]
mod fuzz;
mod interpreter;
mod parser;
mod variables;
mod word_parser;

use std::rc::Rc;

use self::{
    ast::List,
    parser::{ParseError, parse},
    variables::Variables,
};
use crate::{
    Stdio,
    fs::{Fs, describe},
    options::Options,
    process::{EXIT_INTERRUPTED, EXIT_NOT_FOUND, EXIT_USAGE, Process, Session, printable},
    tools::{ToolError, ToolResult},
};

/// Maximum size of a script, or of one command on stdin. Linux has the same limit for an argument.
const SCRIPT_BYTES_MAX: usize = 128 * 1024;

/// A shell execution environment. A subshell is a clone.
#[derive(Clone)]
struct Shell {
    session: Rc<Session>,
    fs: Fs,
    variables: Variables,
    /// `$0`, `$1` and so on.
    args: Rc<[String]>,
    /// `$?`
    status: i32,
    /// The exit code of the current command's last command substitution.
    substitution_status: i32,
    /// `set -e`
    errexit: bool,
    /// `set -u`
    nounset: bool,
}

/// The state that a command inherits from the commands around it.
#[derive(Clone)]
struct Scope {
    stdio: Stdio,
    /// Whether the exit code is tested, which suspends `set -e`.
    is_condition: bool,
    in_loop: bool,
}

/// A transfer of control out of the current command.
#[derive(Debug)]
enum Unwind {
    Exit(i32),
    Break,
    Continue,
    /// Ends a script, or returns an interactive shell to its prompt.
    Error(String),
}

impl From<std::io::Error> for Unwind {
    fn from(error: std::io::Error) -> Self {
        Self::Error(describe(&error))
    }
}

pub(crate) async fn sh(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "+ceisu")?;
    let mut args: Vec<String> = options.operands.iter().map(|arg| (*arg).to_owned()).collect();

    let script = if options.has('c') {
        if args.is_empty() {
            return Err(ToolError::usage("option -c requires an argument"));
        }
        Some(args.remove(0))
    } else if let Some(path) = args.first().filter(|_| !options.has('s')) {
        let Some(input) = process.check(path, process.open_input(path)).await else { return Ok(EXIT_NOT_FOUND) };
        Some(decode(input.read_all(SCRIPT_BYTES_MAX).await.map_err(ToolError::file(path))?)?)
    } else {
        None
    };
    if script.is_none() || args.is_empty() {
        args.insert(0, process.command.name().to_owned());
    }

    let mut shell = Shell {
        session: process.session.clone(),
        fs: process.fs.clone(),
        variables: Variables::new(&process.command.env, &process.fs.working_dir),
        args: args.into(),
        status: 0,
        substitution_status: 0,
        errexit: options.has('e'),
        nounset: options.has('u'),
    };
    let scope = Scope { stdio: process.command.stdio.clone(), is_condition: false, in_loop: false };
    match script {
        Some(script) => shell.run_script(&script, &scope).await,
        None if options.has('i') || scope.stdio.stdin.is_terminal => shell.run_interactive(&scope).await,
        None => shell.run_stdin(&scope).await,
    }
}

impl Shell {
    /// Parses the whole script first, so that unsupported syntax cannot leave it half done.
    async fn run_script(&mut self, script: &str, scope: &Scope) -> ToolResult {
        check_length(script)?;
        let list = parse(script).map_err(syntax_error)?;
        Ok(exit_code(self.run_list(&list, scope).await, scope).await)
    }

    async fn run_stdin(&mut self, scope: &Scope) -> ToolResult {
        while let Some(list) = read_command(scope, None).await? {
            if let result @ Err(_) = self.run_list(&list, scope).await {
                return Ok(exit_code(result, scope).await);
            }
        }
        Ok(self.status)
    }

    async fn run_interactive(&mut self, scope: &Scope) -> ToolResult {
        let interrupts = self.session.catch_interrupts();
        loop {
            let prompt = printable(&format!("{} $ ", self.fs.working_dir.display()), true);
            let step = async {
                match read_command(scope, Some(&prompt)).await {
                    Ok(Some(list)) => Ok(self.run_list(&list, scope).await),
                    Ok(None) => scope.stdio.stderr.send("\n").await.map(|()| Err(Unwind::Exit(self.status))),
                    Err(ToolError::Io(error)) => Err(error),
                    Err(error) => Ok(Err(Unwind::Error(error.to_string()))),
                }
            };
            let result = tokio::select! {
                biased;
                () = interrupts.next() => Ok(EXIT_INTERRUPTED),
                result = step => result?,
            };

            if let Err(Unwind::Exit(code)) = result {
                return Ok(code);
            }
            self.status = exit_code(result, scope).await;
        }
    }
}

impl Scope {
    async fn report(&self, message: &str) {
        let stderr = &self.stdio.stderr;
        // There is nowhere to report a failure of stderr.
        let _ = stderr.send(format!("sh: {}\n", printable(message, stderr.is_terminal))).await;
    }
}

/// Reads lines until they form a complete command. Returns `None` at EOF.
async fn read_command(scope: &Scope, mut prompt: Option<&str>) -> Result<Option<List>, ToolError> {
    let mut source = String::new();
    loop {
        if let Some(text) = prompt {
            scope.stdio.stderr.send(text).await?;
            prompt = Some("> ");
        }

        let line = scope.stdio.stdin.read_line(SCRIPT_BYTES_MAX).await?;
        if line.is_empty() {
            return if source.is_empty() { Ok(None) } else { Err(syntax_error(ParseError::Incomplete)) };
        }

        source.push_str(&decode(line)?);
        check_length(&source)?;
        match parse(&source) {
            Err(ParseError::Incomplete) => {}
            result => return result.map(Some).map_err(syntax_error),
        }
    }
}

/// Returns the exit code of a shell or subshell that ends with `result`, and reports an error.
async fn exit_code(result: Result<i32, Unwind>, scope: &Scope) -> i32 {
    match result {
        Ok(code) | Err(Unwind::Exit(code)) => code,
        Err(Unwind::Break | Unwind::Continue) => 0,
        Err(Unwind::Error(message)) => {
            scope.report(&message).await;
            EXIT_USAGE
        }
    }
}

fn decode(bytes: Vec<u8>) -> Result<String, ToolError> {
    String::from_utf8(bytes).map_err(|_| ToolError::usage("script is not valid UTF-8"))
}

fn check_length(script: &str) -> Result<(), ToolError> {
    if script.len() > SCRIPT_BYTES_MAX {
        return Err(ToolError::usage(format!("script is longer than {SCRIPT_BYTES_MAX} bytes")));
    }
    Ok(())
}

fn syntax_error(error: ParseError) -> ToolError {
    ToolError::usage(error.to_string())
}
