//! Runs lists, pipelines and commands.

use futures::{
    FutureExt,
    future::{LocalBoxFuture, try_join_all},
};

use super::{
    Scope, Shell, Unwind,
    ast::{AndOr, Command, CommandKind, Compound, List, OutputStream, Redirect, RunIf, Word},
    exit_code,
};
use crate::{
    Input, Output, Stdio,
    fs::describe,
    process::{EXIT_BROKEN_PIPE, Process},
    stdio::pipe,
};

/// Maximum commands in a pipeline.
const PIPELINE_COMMANDS_MAX: usize = 16;

/// A command's exit code, unless control leaves it early.
pub(super) type Outcome = Result<i32, Unwind>;

impl Shell {
    pub(super) fn run_list<'a>(&'a mut self, list: &'a List, scope: &'a Scope) -> LocalBoxFuture<'a, Outcome> {
        async move {
            for and_or in list {
                self.run_and_or(and_or, scope).await?;
            }
            Ok(self.status)
        }
        .boxed_local()
    }

    /// Runs `body` in a copy of the shell. The scope is dropped at the end, which closes its pipes.
    pub(super) async fn in_subshell(
        &self,
        scope: Scope,
        body: impl AsyncFnOnce(&mut Self, &Scope) -> Outcome,
    ) -> Outcome {
        let _permit = self.session.acquire()?;
        let result = body(&mut self.clone(), &scope).await;
        Ok(exit_code(result, &scope).await)
    }

    /// Runs a tool, script or Wasm program with the exported variables.
    pub(super) async fn run_external(&self, args: Vec<String>, scope: &Scope) -> i32 {
        let (env, working_dir) = (self.variables.exported(), self.fs.working_dir.clone());
        let command = crate::Command { args, env, working_dir, stdio: scope.stdio.clone() };
        Process::new(self.session.clone(), command).run_as_child_of("sh").await
    }

    async fn run_and_or(&mut self, and_or: &AndOr, scope: &Scope) -> Result<(), Unwind> {
        for (index, (run_if, pipeline)) in and_or.iter().enumerate() {
            if *run_if == if self.status == 0 { RunIf::Failure } else { RunIf::Success } {
                continue;
            }

            let is_condition = scope.is_condition || pipeline.negated || index + 1 < and_or.len();
            let scope = Scope { is_condition, ..scope.clone() };
            let code = match pipeline.commands.as_slice() {
                [command] => self.run_command(command, &scope).await?,
                commands => self.run_pipeline(commands, &scope).await?,
            };
            self.status = if pipeline.negated { (code == 0).into() } else { code };

            // A compound command has applied `set -e` to the commands within it.
            let is_exempt = match pipeline.commands.as_slice() {
                [Command { kind: CommandKind::Compound(Compound::Subshell(_)), .. }] => false,
                [Command { kind: CommandKind::Compound(_), redirects }] => redirects.is_empty(),
                _ => false,
            };
            if self.errexit && self.status != 0 && !is_condition && !is_exempt {
                return Err(Unwind::Exit(self.status));
            }
        }
        Ok(())
    }

    async fn run_pipeline(&self, commands: &[Command], scope: &Scope) -> Outcome {
        if commands.len() > PIPELINE_COMMANDS_MAX {
            return Err(Unwind::Error(format!("pipeline has more than {PIPELINE_COMMANDS_MAX} commands")));
        }

        let mut stages = Vec::new();
        let mut previous = None;
        for (index, command) in commands.iter().enumerate() {
            let mut scope = scope.clone();
            if let Some(reader) = previous.take() {
                scope.stdio.stdin = reader;
            }
            if index + 1 < commands.len() {
                let (reader, writer) = pipe();
                (previous, scope.stdio.stdout) = (Some(reader), writer);
            }
            stages.push(self.in_subshell(scope, async move |shell, scope| shell.run_command(command, scope).await));
        }
        Ok(try_join_all(stages).await?.pop().unwrap_or(0))
    }

    fn run_command<'a>(&'a mut self, command: &'a Command, scope: &'a Scope) -> LocalBoxFuture<'a, Outcome> {
        async move {
            // A busy loop must not starve the rest of its pipeline, or cancellation.
            tokio::task::yield_now().await;
            self.substitution_status = 0;
            let args = match &command.kind {
                CommandKind::Simple { words, .. } => self.expand_args(words, scope).await?,
                CommandKind::Compound(_) => Vec::new(),
            };
            let Some(scope) = self.redirect(&command.redirects, scope).await? else { return Ok(1) };

            match &command.kind {
                CommandKind::Simple { assignments, .. } => self.run_simple(assignments, args, &scope).await,
                CommandKind::Compound(compound) => self.run_compound(compound, &scope).await,
            }
        }
        .boxed_local()
    }

    async fn run_simple(&mut self, assignments: &[(String, Word)], args: Vec<String>, scope: &Scope) -> Outcome {
        // Assignments before a command apply to that command only.
        let is_temporary = !args.is_empty() && !assignments.is_empty() && !Self::is_special_builtin(&args[0]);
        let mut copy = is_temporary.then(|| self.clone());
        let shell = copy.as_mut().unwrap_or(self);
        for (name, word) in assignments {
            let value = shell.expand_value(word, scope).await?;
            shell.variables.set(name, value)?;
            if args.first().is_some_and(|command| is_temporary || command == "exec") {
                shell.variables.export(name)?;
            }
        }

        let Some(name) = args.first() else { return Ok(self.substitution_status) };
        if let Some(outcome) = self.run_builtin(name, &args[1..], scope).await {
            return outcome;
        }

        // Other shells have these built in and get SIGPIPE themselves, which ends a loop whose reader has exited.
        let is_built_in = matches!(name.as_str(), "echo" | "pwd");
        match copy.as_ref().unwrap_or(self).run_external(args, scope).await {
            EXIT_BROKEN_PIPE if is_built_in => Err(Unwind::Exit(EXIT_BROKEN_PIPE)),
            code => Ok(code),
        }
    }

    async fn run_compound(&mut self, compound: &Compound, scope: &Scope) -> Outcome {
        let _permit = self.session.acquire()?;
        let condition_scope = Scope { is_condition: true, ..scope.clone() };
        let mut status = 0;

        match compound {
            Compound::Group(list) => self.run_list(list, scope).await,
            Compound::Subshell(list) => {
                self.in_subshell(scope.clone(), async |shell, scope| shell.run_list(list, scope).await).await
            }
            Compound::If { branches, otherwise } => {
                for (condition, body) in branches {
                    if self.run_list(condition, &condition_scope).await? == 0 {
                        return self.run_list(body, scope).await;
                    }
                }
                if otherwise.is_empty() { Ok(0) } else { self.run_list(otherwise, scope).await }
            }
            Compound::While { until, condition, body } => {
                while (self.run_list(condition, &condition_scope).await? == 0) != *until {
                    let Some(code) = self.run_iteration(body, scope).await? else { return Ok(0) };
                    status = code;
                }
                Ok(status)
            }
            Compound::For { name, words, body } => {
                for value in self.expand_args(words, scope).await? {
                    self.variables.set(name, value)?;
                    let Some(code) = self.run_iteration(body, scope).await? else { return Ok(0) };
                    status = code;
                }
                Ok(status)
            }
        }
    }

    /// Returns `None` after `break`.
    async fn run_iteration(&mut self, body: &List, scope: &Scope) -> Result<Option<i32>, Unwind> {
        match self.run_list(body, &Scope { in_loop: true, ..scope.clone() }).await {
            Err(Unwind::Break) => Ok(None),
            Err(Unwind::Continue) => Ok(Some(0)),
            outcome => outcome.map(Some),
        }
    }

    /// Applies redirections from left to right. Returns `None` after reporting a file that cannot be opened.
    async fn redirect(&mut self, redirects: &[Redirect], scope: &Scope) -> Result<Option<Scope>, Unwind> {
        let mut scope = scope.clone();
        for redirect in redirects {
            let (path, result) = match redirect {
                Redirect::Duplicate { stream, source } => {
                    *output(&mut scope.stdio, *stream) = output(&mut scope.stdio, *source).clone();
                    continue;
                }
                Redirect::Read(path) => {
                    let path = self.expand_value(path, &scope).await?;
                    let result = self.open_input(&path, &scope.stdio).map(|input| scope.stdio.stdin = input);
                    (path, result)
                }
                Redirect::Write { stream, path, append } => {
                    let path = self.expand_value(path, &scope).await?;
                    let opened = self.open_output(&path, *append, &scope.stdio);
                    (path, opened.map(|opened| *output(&mut scope.stdio, *stream) = opened))
                }
            };

            if let Err(error) = result {
                scope.report(&format!("{path}: {}", describe(&error))).await;
                return Ok(None);
            }
        }
        Ok(Some(scope))
    }

    /// A guest has no devices, so the shell provides the usual ones in redirections.
    fn open_input(&self, path: &str, stdio: &Stdio) -> std::io::Result<Input> {
        match path {
            "/dev/null" => Ok(Input::null()),
            "/dev/stdin" => Ok(stdio.stdin.clone()),
            _ => self.fs.open(path).map(Input::file),
        }
    }

    fn open_output(&self, path: &str, append: bool, stdio: &Stdio) -> std::io::Result<Output> {
        match path {
            "/dev/null" => Ok(Output::null()),
            "/dev/stdout" => Ok(stdio.stdout.clone()),
            "/dev/stderr" => Ok(stdio.stderr.clone()),
            _ => self.fs.create(path, append).map(Output::file),
        }
    }
}

fn output(stdio: &mut Stdio, stream: OutputStream) -> &mut Output {
    match stream {
        OutputStream::Stdout => &mut stdio.stdout,
        OutputStream::Stderr => &mut stdio.stderr,
    }
}
