//! `ls`, with one entry per line.

use std::{
    cmp::Reverse,
    ffi::OsString,
    fs::Metadata,
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use tokio::task::coop::consume_budget;

use super::{
    ToolResult,
    stat::{format_mode, format_time},
};
use crate::{
    options::Options,
    process::{EXIT_USAGE, Process, printable},
};

/// Maximum directories that `-R` has found but not yet listed.
const PENDING_DIRS_MAX: usize = 10_000;

struct Ls<'a> {
    process: &'a Process,
    options: Options<'a>,
}

struct Entry {
    name: OsString,
    metadata: Metadata,
}

pub(super) async fn ls(process: &Process) -> ToolResult {
    let ls = Ls { process, options: Options::parse(process.args(), "1AFLRSadhlnprt")? };
    let operands = ls.options.operands_or(".");

    let mut entries = Vec::new();
    for operand in &operands {
        if let Some(metadata) = process.check(operand, ls.operand_metadata(operand)).await {
            entries.push(Entry { name: operand.into(), metadata });
        }
    }
    // GNU ls has a separate exit code for an inaccessible operand.
    let code = if entries.len() < operands.len() { EXIT_USAGE } else { 0 };

    entries.sort_by(|a, b| a.name.cmp(&b.name));
    ls.sort(&mut entries);
    let (dirs, files): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| entry.metadata.is_dir() && !ls.options.has('d'));
    ls.print_entries(Path::new(""), &files).await?;

    let mut pending: Vec<PathBuf> = dirs.into_iter().rev().map(|dir| dir.name.into()).collect();
    let mut separator = if files.is_empty() { "" } else { "\n" };
    while let Some(dir) = pending.pop() {
        if operands.len() > 1 || ls.options.has('R') {
            process.print([separator.as_bytes(), &ls.display(&dir), b":\n"].concat()).await?;
            separator = "\n";
        }

        let entries = ls.read_entries(&dir).await;
        ls.print_entries(&dir, &entries).await?;
        if ls.options.has('R') {
            let children = entries.iter().rev().filter(|entry| entry.name != "." && entry.name != "..");
            let paths = children.filter(|entry| entry.metadata.is_dir()).map(|entry| dir.join(&entry.name));
            // Following symlinks could loop.
            let paths = paths.filter(|path| process.fs.symlink_metadata(path).is_ok_and(|dir| dir.is_dir()));
            pending.extend(paths.take(PENDING_DIRS_MAX + 1));
            if pending.len() > PENDING_DIRS_MAX {
                return Err(io::Error::other(format!("more than {PENDING_DIRS_MAX} directories are pending")).into());
            }
        }
    }
    Ok(code)
}

impl Ls<'_> {
    fn is_long(&self) -> bool {
        self.options.has('l') || self.options.has('n')
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        if self.options.has('L') { self.process.fs.metadata(path) } else { self.process.fs.symlink_metadata(path) }
    }

    /// An operand that is a symlink to a directory is followed, unless the options ask about the link itself.
    fn operand_metadata(&self, operand: &str) -> io::Result<Metadata> {
        let follow = operand.ends_with('/') || !(self.is_long() || self.options.has('d') || self.options.has('F'));
        match self.process.fs.metadata(operand) {
            Ok(metadata) if follow && metadata.is_dir() => Ok(metadata),
            _ => self.metadata(Path::new(operand)),
        }
    }

    async fn read_entries(&self, dir: &Path) -> Vec<Entry> {
        let mut names = self.process.check(dir, self.process.fs.list(dir)).await.unwrap_or_default();
        if self.options.has('a') {
            names.splice(..0, [".".into(), "..".into()]);
        } else if !self.options.has('A') {
            names.retain(|name| !name.as_bytes().starts_with(b"."));
        }

        let mut entries = Vec::new();
        for name in names {
            consume_budget().await;
            let path = dir.join(&name);
            // A mount point inside a volume need not have a parent.
            let metadata = match self.metadata(&path) {
                Err(_) if name == ".." => self.process.fs.metadata(dir),
                metadata => metadata,
            };
            if let Some(metadata) = self.process.check(&path, metadata).await {
                entries.push(Entry { name, metadata });
            }
        }
        self.sort(&mut entries);
        entries
    }

    /// Reorders entries that are sorted by name.
    fn sort(&self, entries: &mut [Entry]) {
        if self.options.has('S') {
            entries.sort_by_key(|entry| Reverse(entry.metadata.len()));
        } else if self.options.has('t') {
            entries.sort_by_key(|entry| Reverse((entry.metadata.mtime(), entry.metadata.mtime_nsec())));
        }
        if self.options.has('r') {
            entries.reverse();
        }
    }

    async fn print_entries(&self, dir: &Path, entries: &[Entry]) -> io::Result<()> {
        let mut widths = [0; 4];
        for entry in entries.iter().filter(|_| self.is_long()) {
            let columns = self.columns(&entry.metadata);
            widths = std::array::from_fn(|index| columns[index].len().max(widths[index]));
        }

        for Entry { name, metadata } in entries {
            let mut line = Vec::new();
            if self.is_long() {
                let columns = self.columns(metadata).into_iter().zip(widths);
                let columns: String = columns.map(|(text, width)| format!(" {text:>width$}")).collect();
                let modified = format_time(metadata.mtime(), "%F %H:%M");
                line.extend(format!("{}{columns} {modified} ", format_mode(metadata)).into_bytes());
            }

            line.extend(self.display(Path::new(name)));
            if self.is_long() && metadata.is_symlink() {
                let path = dir.join(name);
                let target = self.process.check(&path, self.process.fs.read_link(&path)).await.unwrap_or_default();
                line.extend([b" -> ".to_vec(), self.display(&target)].concat());
            } else {
                line.extend(self.indicator(metadata));
            }
            line.push(b'\n');
            self.process.print(line).await?;
        }
        Ok(())
    }

    fn columns(&self, metadata: &Metadata) -> [String; 4] {
        let size = if self.options.has('h') { human_size(metadata.len()) } else { metadata.len().to_string() };
        [metadata.nlink().to_string(), metadata.uid().to_string(), metadata.gid().to_string(), size]
    }

    fn indicator(&self, metadata: &Metadata) -> Option<u8> {
        let classify = self.options.has('F');
        if metadata.is_dir() {
            (classify || self.options.has('p')).then_some(b'/')
        } else if metadata.is_symlink() {
            classify.then_some(b'@')
        } else {
            (classify && metadata.mode() & 0o111 != 0).then_some(b'*')
        }
    }

    fn display(&self, name: &Path) -> Vec<u8> {
        match self.process.command.stdio.stdout.is_terminal {
            true => printable(&name.to_string_lossy(), true).into_bytes(),
            false => name.as_os_str().as_bytes().to_vec(),
        }
    }
}

/// Rounds up, as GNU ls does.
fn human_size(bytes: u64) -> String {
    let units = ['K', 'M', 'G', 'T', 'P', 'E'].into_iter().zip(1..).map(|(unit, power)| (unit, 1_u128 << (10 * power)));
    let Some((unit, size)) = units.take_while(|(_, size)| *size <= bytes.into()).last() else {
        return bytes.to_string();
    };
    match (u128::from(bytes) * 10).div_ceil(size) {
        tenths @ ..100 => format!("{}.{}{unit}", tenths / 10, tenths % 10),
        tenths => format!("{}{unit}", tenths.div_ceil(10)),
    }
}
