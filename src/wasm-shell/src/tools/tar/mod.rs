//! `tar`, which `kubectl cp` runs in the container.
//!
//! The `tar` crate encodes and decodes the headers. Its archive types are not used, because they block, and read
//! extended headers of any size into memory.

mod create;
mod extract;
#[cfg(test)]
mod fuzz;
mod reader;

use std::{io, path::Path};

use self::reader::Reader;
use super::{ToolError, ToolResult};
use crate::{
    Output,
    options::Options,
    process::{Process, printable},
};

const BLOCK_BYTES: usize = 512;
const OPTIONS: &str = "C:cf:motvx";
/// These request what extraction does anyway.
const IMPLIED_OPTIONS: [&str; 2] = ["--no-same-owner", "--no-same-permissions"];

pub(super) async fn tar(process: &Process) -> ToolResult {
    let args = normalize_args(process.args());
    let options = Options::parse(&args, OPTIONS)?;
    if options.values('C').count() > 1 {
        return Err(ToolError::usage("only one -C is supported"));
    }

    let archive = options.value('f').unwrap_or("-");
    let dir = options.value('C');
    let fs = dir.map_or(Ok(process.fs.clone()), |dir| process.fs.enter(dir).map_err(ToolError::file(dir)))?;
    let stdio = &process.command.stdio;

    match ['c', 'x', 't'].map(|mode| options.has(mode)) {
        [true, false, false] => {
            let paths = options.required_operands()?;
            let (output, log) = match archive {
                "-" if stdio.stdout.is_terminal => return Err(ToolError::usage("refusing to write to a terminal")),
                "-" => (stdio.stdout.clone(), &stdio.stderr),
                _ => {
                    (Output::file(process.fs.create(archive, false).map_err(ToolError::file(archive))?), &stdio.stdout)
                }
            };
            create::create(process, &fs, paths, &output, options.has('v').then_some(log)).await?;
        }
        [false, extract, list] if extract != list => {
            if !options.operands.is_empty() {
                return Err(ToolError::usage("selecting members is not supported"));
            }
            let mut reader = Reader::new(process.open_input(archive).map_err(ToolError::file(archive))?);
            while let Some(member) = reader.next_member().await? {
                if list || options.has('v') {
                    print_name(&stdio.stdout, &member.path).await?;
                }
                if extract {
                    let result = extract::extract(&fs, &member, &mut reader, !options.has('m')).await?;
                    process.check(&member.path, result).await;
                }
            }
        }
        _ => return Err(ToolError::usage("exactly one of -c, -t and -x is required")),
    }
    Ok(0)
}

/// Removes [`IMPLIED_OPTIONS`], and rewrites the traditional form `tar cfC ARCHIVE DIR` with dashes.
fn normalize_args(args: &[String]) -> Vec<String> {
    let (options, operands) = args.split_at(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
    let options = options.iter().filter(|arg| !IMPLIED_OPTIONS.contains(&arg.as_str()));
    let mut args = options.chain(operands).cloned().peekable();

    let mut normalized = Vec::new();
    for letter in args.next_if(|first| !first.starts_with('-')).unwrap_or_default().chars() {
        normalized.push(format!("-{letter}"));
        if OPTIONS.contains(&format!("{letter}:")) {
            normalized.extend(args.next());
        }
    }
    normalized.extend(args);
    normalized
}

async fn print_name(output: &Output, name: &Path) -> io::Result<()> {
    output.send(printable(&name.to_string_lossy(), output.is_terminal) + "\n").await
}

/// The number of zero bytes that follow `size` bytes of data.
fn padding(size: u64) -> usize {
    (BLOCK_BYTES - (size % BLOCK_BYTES as u64) as usize) % BLOCK_BYTES
}
