//! `cat`, `echo` and `tail`.

use std::collections::VecDeque;

use super::{ToolError, ToolResult};
use crate::{Input, options::Options, process::Process, stdio::CHUNK_BYTES};

/// Maximum output of `tail` when it counts from the end, since that is held in memory.
const TAIL_BYTES_MAX: usize = 4 << 20;

pub(super) async fn cat(process: &Process) -> ToolResult {
    for path in Options::parse(process.args(), "u")?.operands_or("-") {
        if path == "-" {
            copy(process, &process.command.stdio.stdin, u64::MAX).await?;
            continue;
        }

        let Some(file) = process.check(path, process.fs.open(path)).await else { continue };
        // Stopping at the initial size keeps `cat a >> a` from filling the disk. Files in procfs report no size.
        let size = Some(file.metadata()?.len()).filter(|size| *size > 0).unwrap_or(u64::MAX);
        copy(process, &Input::file(file), size).await?;
    }
    Ok(0)
}

async fn copy(process: &Process, input: &Input, mut max_bytes: u64) -> ToolResult {
    while max_bytes > 0 {
        let chunk = input.read_chunk(usize::try_from(max_bytes).unwrap_or(usize::MAX)).await?;
        if chunk.is_empty() {
            break;
        }
        max_bytes -= chunk.len() as u64;
        process.print(chunk).await?;
    }
    Ok(0)
}

/// As in bash and BusyBox, an argument that is not a known option is printed.
pub(super) async fn echo(process: &Process) -> ToolResult {
    let is_option = |letters: &&str| !letters.is_empty() && letters.chars().all(|letter| "neE".contains(letter));
    let options: Vec<&str> = process.args().iter().map_while(|arg| arg.strip_prefix('-').filter(is_option)).collect();
    let mut text = process.args()[options.len()..].join(" ").into_bytes();

    let options = options.concat();
    let mut newline = !options.contains('n');
    if options.rfind('e') > options.rfind('E') {
        let (unescaped, is_complete) = unescape(&text);
        (text, newline) = (unescaped, newline && is_complete);
    }

    text.extend(newline.then_some(b'\n'));
    process.print(text).await?;
    Ok(0)
}

/// Interprets the escapes of `echo -e`. The flag is false if `\c` cut the text short.
fn unescape(text: &[u8]) -> (Vec<u8>, bool) {
    let mut unescaped = Vec::new();
    let mut bytes = text.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        let escape = (byte == b'\\').then(|| bytes.next_if(|next| b"\\0abcefnrtvx".contains(next))).flatten();
        let mut number = |radix: u8, digits: usize| {
            let digit = |byte: &u8| char::from(*byte).to_digit(radix.into());
            let digits = (0..digits).map_while(|_| digit(&bytes.next_if(|byte| digit(byte).is_some())?));
            digits.fold(0_u8, |value, digit| value.wrapping_mul(radix).wrapping_add(digit as u8))
        };
        unescaped.push(match escape {
            Some(b'c') => return (unescaped, false),
            Some(b'0') => number(8, 3),
            Some(b'x') => number(16, 2),
            Some(b'a') => 0x07,
            Some(b'b') => 0x08,
            Some(b'e') => 0x1b,
            Some(b'f') => 0x0c,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'v') => 0x0b,
            _ => byte,
        });
    }
    (unescaped, true)
}

/// `kubectl cp --retries` pipes its archive through `tail -c+N`.
pub(super) async fn tail(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "c:n:")?;
    let [path] = options.operands_or("-")[..] else { return Err(ToolError::usage("only one file is supported")) };
    let (text, by_line) = match (options.value('c'), options.value('n')) {
        (Some(_), Some(_)) => return Err(ToolError::usage("-c and -n are mutually exclusive")),
        (Some(bytes), None) => (bytes, false),
        (None, lines) => (lines.unwrap_or("10"), true),
    };
    let count = text.strip_prefix('-').unwrap_or(text).parse::<u64>();
    let count = count.map_err(|_| ToolError::usage(format!("invalid number {text:?}")))?;
    let input = process.open_input(path).map_err(ToolError::file(path))?;

    if text.starts_with('+') {
        skip(&input, count.saturating_sub(1), by_line).await?;
        return copy(process, &input, u64::MAX).await;
    }
    process.print(read_last(&input, usize::try_from(count).unwrap_or(usize::MAX), by_line).await?).await?;
    Ok(0)
}

async fn skip(input: &Input, mut count: u64, by_line: bool) -> std::io::Result<()> {
    while count > 0 {
        let skipped = match by_line {
            true => input.read_line(TAIL_BYTES_MAX).await?.len().min(1),
            false => input.read_chunk(usize::try_from(count).unwrap_or(usize::MAX)).await?.len(),
        };
        count = if skipped == 0 { 0 } else { count - skipped as u64 };
    }
    Ok(())
}

async fn read_last(input: &Input, count: usize, by_line: bool) -> std::io::Result<Vec<u8>> {
    let (mut last, mut lines) = (VecDeque::new(), 0);
    loop {
        let part = if by_line { input.read_line(TAIL_BYTES_MAX).await? } else { input.read_chunk(CHUNK_BYTES).await? };
        if part.is_empty() {
            return Ok(last.into());
        }
        last.extend(part);

        let excess = if !by_line {
            last.len().saturating_sub(count)
        } else if lines < count {
            lines += 1;
            0
        } else {
            last.iter().position(|byte| *byte == b'\n').map_or(last.len(), |index| index + 1)
        };
        last.drain(..excess);
        if last.len() > TAIL_BYTES_MAX {
            return Err(std::io::Error::other(format!("output is longer than {TAIL_BYTES_MAX} bytes")));
        }
    }
}
