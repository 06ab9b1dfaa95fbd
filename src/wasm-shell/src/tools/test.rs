//! `test` and `[`.

use std::{fs::Metadata, os::unix::fs::MetadataExt};

use super::{ToolError, ToolResult};
use crate::process::Process;

pub(super) fn test(process: &Process) -> ToolResult {
    evaluate(process, process.args())
}

pub(super) fn bracket(process: &Process) -> ToolResult {
    match process.args().split_last() {
        Some((last, args)) if last == "]" => evaluate(process, args),
        _ => Err(ToolError::usage("missing ]")),
    }
}

fn evaluate(process: &Process, args: &[String]) -> ToolResult {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // An operand may look like an operator, so POSIX decides short expressions by their length.
    let short = primary(process, &args);
    if short.is_ok() || !args.iter().any(|arg| matches!(*arg, "-a" | "-o")) {
        return Ok((!short?).into());
    }

    let mut any = false;
    for conjunction in args.split(|arg| *arg == "-o") {
        let mut all = true;
        for term in conjunction.split(|arg| *arg == "-a") {
            if term.is_empty() {
                return Err(ToolError::usage("argument expected"));
            }
            all &= primary(process, term)?;
        }
        any |= all;
    }
    Ok((!any).into())
}

fn primary(process: &Process, args: &[&str]) -> Result<bool, ToolError> {
    match *args {
        [] => Ok(false),
        [text] => Ok(!text.is_empty()),
        [left, "=" | "==", right] => Ok(left == right),
        [left, "!=", right] => Ok(left != right),
        ["!", ..] if args.len() <= 4 => Ok(!primary(process, &args[1..])?),
        [operator, operand] => unary(process, operator, operand),
        [left, operator, right] => compare(left, operator, right),
        _ => Err(ToolError::usage("too many arguments")),
    }
}

fn unary(process: &Process, operator: &str, operand: &str) -> Result<bool, ToolError> {
    let file = |matches: fn(&Metadata) -> bool| process.fs.metadata(operand).is_ok_and(|file| matches(&file));
    Ok(match operator {
        "-n" => !operand.is_empty(),
        "-z" => operand.is_empty(),
        "-e" => file(|_| true),
        "-d" => file(Metadata::is_dir),
        "-f" => file(Metadata::is_file),
        "-s" => file(|file| file.len() > 0),
        "-x" => file(|file| file.mode() & 0o111 != 0),
        "-r" => file(Metadata::is_dir) || process.fs.open(operand).is_ok(),
        "-w" => process.fs.is_writable(operand),
        "-L" | "-h" => process.fs.symlink_metadata(operand).is_ok_and(|file| file.is_symlink()),
        _ => return Err(unsupported(operator)),
    })
}

fn compare(left: &str, operator: &str, right: &str) -> Result<bool, ToolError> {
    let holds: fn(&i64, &i64) -> bool = match operator {
        "-eq" => i64::eq,
        "-ne" => i64::ne,
        "-lt" => i64::lt,
        "-le" => i64::le,
        "-gt" => i64::gt,
        "-ge" => i64::ge,
        _ => return Err(unsupported(operator)),
    };
    let integer = |text: &str| text.trim().parse().map_err(|_| ToolError::usage(format!("invalid integer {text:?}")));
    Ok(holds(&integer(left)?, &integer(right)?))
}

fn unsupported(operator: &str) -> ToolError {
    ToolError::usage(format!("unsupported operator {operator:?}"))
}
