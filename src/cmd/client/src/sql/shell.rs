//! Runs SQL and dot commands from an argument, a script or a prompt.

use std::ops::ControlFlow;

use cli_base::output::{Output, print_hint};
use sqlite_client::splitter::Splitter;

use super::{SqlError, output, script::Script, session::Session};
use crate::{
    ClientError,
    prompt::{self, Interpreter},
};

const HELP: &str = "\
SQL;             Run a statement. It can span lines
.tables          List the tables and views
.schema [TABLE]  Print the CREATE statements
.quit            Exit";
const TABLES: &str =
    "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*' ORDER BY name";
const SCHEMA: &str = "SELECT sql || ';' AS sql FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND (?1 = '' OR tbl_name = ?1 COLLATE NOCASE) ORDER BY rowid";

pub struct Shell {
    session: Session,
    /// The database's name.
    name: String,
    format: Output,
    splitter: Splitter,
    /// Set unless the input is a prompt.
    script: Option<Script>,
    line_number: usize,
}

impl Shell {
    pub fn new(session: Session, name: String, format: Output) -> Self {
        Self { session, name, format, splitter: Splitter::default(), script: None, line_number: 0 }
    }

    pub async fn run_text(mut self, text: &str) -> Result<(), SqlError> {
        self.script = Some(Script::default());
        for line in text.split_inclusive('\n') {
            if self.push_line(line).await?.is_break() {
                break;
            }
        }
        self.finish().await
    }

    pub async fn run_stdin(mut self) -> Result<(), ClientError> {
        let is_interactive = prompt::is_interactive();
        self.script = (!is_interactive).then(Script::default);
        prompt::run(&mut self).await?;

        // Ctrl-D must not run half of a DELETE.
        if is_interactive {
            self.splitter.take_rest();
        }
        Ok(self.finish().await?)
    }

    /// Runs the last statement, which needs no semicolon.
    async fn finish(mut self) -> Result<(), SqlError> {
        if let Some(statement) = self.splitter.take_rest() {
            self.run_statement(&statement).await?;
        }
        match self.script {
            Some(script) => script.finish(&mut self.session).await,
            None if self.session.is_in_transaction() => Err(SqlError::OpenTransaction),
            None => Ok(()),
        }
    }

    async fn push_line(&mut self, line: &str) -> Result<ControlFlow<()>, SqlError> {
        self.line_number += 1;
        if self.splitter.is_idle() && line.trim_start().starts_with('.') {
            return self.run_command(line.trim()).await.map_err(|error| self.in_script(error));
        }

        for statement in self.splitter.push(line) {
            if let Err(error) = self.run_statement(&statement).await {
                // A prompt continues, but without the rest of this line.
                self.splitter.take_rest();
                return Err(error);
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn in_script(&self, error: SqlError) -> SqlError {
        if self.script.is_some() { SqlError::Script { line: self.line_number, source: error.into() } } else { error }
    }

    async fn run_statement(&mut self, sql: &str) -> Result<(), SqlError> {
        let result = match &mut self.script {
            Some(script) => script.execute(&mut self.session, sql).await,
            None => self.session.execute(sql, &[]).await,
        };
        let result = result.map_err(|error| self.in_script(error))?;
        output::print_result(&result, self.format);
        Ok(())
    }

    async fn run_command(&mut self, line: &str) -> Result<ControlFlow<()>, SqlError> {
        let command = line.trim_end_matches(';');
        let (command, argument) = command.split_once(char::is_whitespace).unwrap_or((command, ""));
        let result = match (command, argument.trim()) {
            (".tables", "") => self.session.execute(TABLES, &[]).await?,
            (".schema", table) => self.session.execute(SCHEMA, &[table]).await?,
            (".quit" | ".exit", "") => return Ok(ControlFlow::Break(())),
            (".help", "") => {
                print_hint(HELP);
                return Ok(ControlFlow::Continue(()));
            }
            _ => return Err(SqlError::UnknownCommand(line.to_owned())),
        };

        match self.format {
            Output::Table => output::print_text(&result),
            Output::Json => output::print_result(&result, self.format),
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl Interpreter for Shell {
    const GREETING: &str =
        "Type .help for the commands, and Ctrl-D to exit. An open transaction (*) blocks the app's writes.";

    fn prompt(&self) -> String {
        let transaction = if self.session.is_in_transaction() { "*" } else { "" };
        let name = if self.splitter.is_idle() { &self.name } else { "..." };
        format!("{name:>width$}{transaction}> ", width = self.name.len())
    }

    async fn run_line(&mut self, line: &str) -> Result<ControlFlow<()>, ClientError> {
        Ok(self.push_line(line).await?)
    }
}
