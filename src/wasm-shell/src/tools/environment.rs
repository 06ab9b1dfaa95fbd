//! `env`, `printenv` and `pwd`.

use super::{ToolError, ToolResult};
use crate::{options::Options, process::Process};

pub(super) async fn env(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "+iu:")?;
    let mut command = process.command.clone();
    command.env.retain(|(name, _)| !options.has('i') && options.values('u').all(|unset| unset != name));

    let assignments: Vec<_> = options.operands.iter().map_while(|operand| operand.split_once('=')).collect();
    command.args = options.operands[assignments.len()..].iter().map(|arg| (*arg).to_owned()).collect();
    for (name, value) in assignments {
        command.env.retain(|(other, _)| other != name);
        command.env.push((name.to_owned(), value.to_owned()));
    }

    if command.args.is_empty() {
        return print_all(process, &command.env).await;
    }
    Ok(Process::new(process.session.clone(), command).run_as_child_of("env").await)
}

pub(super) async fn printenv(process: &Process) -> ToolResult {
    let names = Options::parse(process.args(), "")?.operands;
    if names.is_empty() {
        return print_all(process, &process.command.env).await;
    }

    let mut code = 0;
    for name in names {
        match process.command.var(name) {
            Some(value) => process.print(format!("{value}\n")).await?,
            None => code = 1,
        }
    }
    Ok(code)
}

pub(super) async fn pwd(process: &Process) -> ToolResult {
    if !Options::parse(process.args(), "L")?.operands.is_empty() {
        return Err(ToolError::usage("too many arguments"));
    }
    process.print(format!("{}\n", process.fs.working_dir.display())).await?;
    Ok(0)
}

async fn print_all(process: &Process, env: &[(String, String)]) -> ToolResult {
    process.print(env.iter().map(|(name, value)| format!("{name}={value}\n")).collect::<String>()).await?;
    Ok(0)
}
