//! The commands that act on the shell itself.

use super::{Scope, Shell, Unwind, ast::is_name, interpreter::Outcome};
use crate::{fs::describe, tools};

/// POSIX's special built-ins. Their errors end a script, and assignments before them persist.
const SPECIAL_BUILTINS: [&str; 8] = [":", "break", "continue", "exec", "exit", "export", "set", "unset"];
/// Built-ins of other shells. A script that continued without them would misbehave.
const UNSUPPORTED_BUILTINS: [&str; 11] =
    [".", "alias", "eval", "local", "read", "readonly", "return", "shift", "source", "trap", "umask"];

impl Shell {
    pub(super) fn is_special_builtin(name: &str) -> bool {
        SPECIAL_BUILTINS.contains(&name)
    }

    /// Returns `None` if `name` is not a built-in.
    pub(super) async fn run_builtin(&mut self, name: &str, args: &[String], scope: &Scope) -> Option<Outcome> {
        let error = |message: &str| Err(Unwind::Error(format!("{name}: {message}")));
        Some(match (name, args) {
            (":", _) => Ok(0),
            ("break", []) if scope.in_loop => Err(Unwind::Break),
            ("continue", []) if scope.in_loop => Err(Unwind::Continue),
            ("break" | "continue", _) => error("only supported in the body of a loop, without arguments"),
            ("cd", _) => self.cd(args, scope).await,
            ("exec", []) => error("a command is required"),
            ("exec", _) => Err(Unwind::Exit(self.run_external(args.to_vec(), scope).await)),
            ("exit", []) => Err(Unwind::Exit(self.status)),
            ("exit", [code]) => match code.parse::<i64>() {
                Ok(code) => Err(Unwind::Exit((code & 0xff) as i32)),
                Err(_) => error("numeric argument required"),
            },
            ("exit", _) => error("too many arguments"),
            ("export" | "set", []) => error("listing variables is not supported; use env"),
            ("export", _) => args.iter().try_for_each(|arg| self.export(arg)).map(|()| 0),
            ("help", _) => help(scope).await,
            ("set", _) => args.iter().try_for_each(|arg| self.set_options(arg)).map(|()| 0),
            ("unset", _) => {
                args.iter().try_for_each(|arg| checked_name(arg).map(|name| self.variables.unset(name))).map(|()| 0)
            }
            _ if UNSUPPORTED_BUILTINS.contains(&name) => error("not supported"),
            _ => return None,
        })
    }

    async fn cd(&mut self, args: &[String], scope: &Scope) -> Outcome {
        let (path, print) = match args {
            [] => (self.variables.get("HOME").unwrap_or("/"), false),
            [path] if path == "-" => (self.variables.get("OLDPWD").unwrap_or("."), true),
            [path] if !path.starts_with('-') => (path.as_str(), false),
            [dashes, path] if dashes == "--" => (path.as_str(), false),
            _ => return Err(Unwind::Error("cd: expected one directory and no options".to_owned())),
        };
        let fs = match self.fs.enter(path) {
            Ok(fs) => fs,
            Err(error) => {
                scope.report(&format!("cd: {path}: {}", describe(&error))).await;
                return Ok(1);
            }
        };

        let [old, new] = [&self.fs, &fs].map(|fs| fs.working_dir.to_string_lossy().into_owned());
        if print {
            scope.stdio.stdout.send(format!("{new}\n")).await?;
        }
        self.variables.set("OLDPWD", old)?;
        self.variables.set("PWD", new)?;
        self.fs = fs;
        Ok(0)
    }

    fn export(&mut self, arg: &str) -> Result<(), Unwind> {
        let (name, value) = arg.split_once('=').map_or((arg, None), |(name, value)| (name, Some(value)));
        let name = checked_name(name)?;
        if let Some(value) = value {
            self.variables.set(name, value.to_owned())?;
        }
        self.variables.export(name)
    }

    fn set_options(&mut self, arg: &str) -> Result<(), Unwind> {
        let unsupported = || Unwind::Error(format!("set: unsupported option {arg}"));
        let letters = arg.strip_prefix(['-', '+']).filter(|letters| !letters.is_empty()).ok_or_else(unsupported)?;
        for letter in letters.chars() {
            let option = match letter {
                'e' => &mut self.errexit,
                'u' => &mut self.nounset,
                _ => return Err(unsupported()),
            };
            *option = arg.starts_with('-');
        }
        Ok(())
    }
}

fn checked_name(name: &str) -> Result<&str, Unwind> {
    if is_name(name) { Ok(name) } else { Err(Unwind::Error(format!("{name}: bad variable name"))) }
}

async fn help(scope: &Scope) -> Outcome {
    let (builtins, tools) = (SPECIAL_BUILTINS.join(" "), tools::names().collect::<Vec<_>>().join(" "));
    let text = format!("Shell: {builtins} cd help\nTools: {tools}\nThe image's Wasm programs run by name or path.\n");
    scope.stdio.stdout.send(text).await?;
    Ok(0)
}
