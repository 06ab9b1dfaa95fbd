//! `stat`, and the formatting of metadata that `ls` shares.

use std::{fs::Metadata, os::unix::fs::MetadataExt};

use jiff::Timestamp;
use rustix::fs::FileType;

use super::{ToolError, ToolResult};
use crate::{
    options::Options,
    process::{Process, printable},
    stdio::CHUNK_BYTES,
};

const FORMAT_DEFAULT: &str = "  File: %N\n  Size: %s\tLinks: %h\t%F\nAccess: (%a/%A)  Uid: %u  Gid: %g\n\
                              Access: %x\nModify: %y\nChange: %z";

pub(super) async fn stat(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "Lc:")?;
    for path in options.required_operands()? {
        let metadata = if options.has('L') { process.fs.metadata(path) } else { process.fs.symlink_metadata(path) };
        let Some(metadata) = process.check(path, metadata).await else { continue };

        let mut line = String::new();
        let mut chars = options.value('c').unwrap_or(FORMAT_DEFAULT).chars();
        while let Some(char) = chars.next() {
            match char {
                '%' => line.push_str(&field(process, chars.next().unwrap_or('%'), path, &metadata)?),
                _ => line.push(char),
            }
            if line.len() > CHUNK_BYTES {
                process.print(std::mem::take(&mut line)).await?;
            }
        }
        process.print(line + "\n").await?;
    }
    Ok(0)
}

fn field(process: &Process, directive: char, path: &str, metadata: &Metadata) -> Result<String, ToolError> {
    let time = |seconds, nanoseconds| format!("{}.{nanoseconds:09} +0000", format_time(seconds, "%F %T"));
    let printable = |name: &str| printable(name, process.command.stdio.stdout.is_terminal);
    Ok(match directive {
        '%' => "%".to_owned(),
        'n' => printable(path),
        'N' if metadata.is_symlink() => printable(&format!("{path} -> {}", process.fs.read_link(path)?.display())),
        'N' => printable(path),
        'a' => format!("{:o}", metadata.mode() & 0o7777),
        'A' => format_mode(metadata),
        'F' if metadata.is_file() && metadata.len() == 0 => "regular empty file".to_owned(),
        'F' => file_type(metadata).1.to_owned(),
        's' => metadata.len().to_string(),
        'h' => metadata.nlink().to_string(),
        'i' => metadata.ino().to_string(),
        'u' => metadata.uid().to_string(),
        'g' => metadata.gid().to_string(),
        'X' => metadata.atime().to_string(),
        'Y' => metadata.mtime().to_string(),
        'Z' => metadata.ctime().to_string(),
        'x' => time(metadata.atime(), metadata.atime_nsec()),
        'y' => time(metadata.mtime(), metadata.mtime_nsec()),
        'z' => time(metadata.ctime(), metadata.ctime_nsec()),
        _ => return Err(ToolError::usage(format!("unsupported format %{directive}"))),
    })
}

/// Formats the type and permissions, as in `drwxr-xr-x`.
pub(super) fn format_mode(metadata: &Metadata) -> String {
    let mode = metadata.mode();
    let mut text = String::from(file_type(metadata).0);
    for (shift, special_bit, special) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let has = |bit: u32| (mode >> shift) & bit != 0;
        text.push(if has(4) { 'r' } else { '-' });
        text.push(if has(2) { 'w' } else { '-' });
        text.push(match (mode & special_bit != 0, has(1)) {
            (true, true) => special,
            (true, false) => special.to_ascii_uppercase(),
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Formats Unix time in UTC.
pub(super) fn format_time(seconds: i64, format: &str) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |time| time.strftime(format).to_string())
}

fn file_type(metadata: &Metadata) -> (char, &'static str) {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::RegularFile => ('-', "regular file"),
        FileType::Directory => ('d', "directory"),
        FileType::Symlink => ('l', "symbolic link"),
        FileType::Fifo => ('p', "fifo"),
        FileType::Socket => ('s', "socket"),
        FileType::CharacterDevice => ('c', "character special file"),
        FileType::BlockDevice => ('b', "block special file"),
        FileType::Unknown => ('?', "unknown"),
    }
}
