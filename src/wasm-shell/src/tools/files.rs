//! `mkdir`, `rm` and `touch`.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustix::io::Errno;

use super::ToolResult;
use crate::{
    fs::{Fs, PATH_BYTES_MAX, Visit},
    options::Options,
    process::Process,
};

pub(super) async fn mkdir(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "p")?;
    for path in options.required_operands()? {
        let fs = &process.fs;
        process.check(path, if options.has('p') { create_dir_all(fs, path) } else { fs.create_dir(path, 0o777) }).await;
    }
    Ok(0)
}

fn create_dir_all(fs: &Fs, path: &str) -> io::Result<()> {
    let is_dir = |path: &Path| fs.metadata(path).is_ok_and(|metadata| metadata.is_dir());
    if path.is_empty() || path.len() >= PATH_BYTES_MAX {
        // This fails with the appropriate error.
        return fs.create_dir(path, 0o777);
    }
    let path = fs.absolute(path);

    // A mount point's parents need not exist, so only what is below the deepest existing directory is created.
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !is_dir(dir)).collect();
    for dir in missing.into_iter().rev() {
        fs.create_dir(dir, 0o777).or_else(|error| if is_dir(dir) { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

pub(super) async fn rm(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "frR")?;
    let (force, recursive) = (options.has('f'), options.has('r') || options.has('R'));
    let operands = if force { &options.operands } else { options.required_operands()? };

    for operand in operands {
        let last = operand.trim_end_matches('/').rsplit('/').next();
        if matches!(last, Some("." | "..")) || (last == Some("") && !operand.is_empty()) {
            process.report(format!("{operand}: refusing to remove '.', '..' or '/'")).await;
            continue;
        }

        let mut walk = process.fs.walk(PathBuf::from(operand));
        while let Some((path, visit)) = walk.next().await {
            let result = match visit {
                Ok(Visit::Enter(metadata)) if !metadata.is_dir() => process.fs.remove(&path, false),
                Ok(Visit::Enter(_)) if recursive => continue,
                Ok(Visit::Enter(_)) => Err(Errno::ISDIR.into()),
                Ok(Visit::Leave) => process.fs.remove(&path, true),
                Err(error) => Err(error),
            };
            if !(force && result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)) {
                process.check(&path, result).await;
            }
            if !recursive {
                break;
            }
        }
    }
    Ok(0)
}

pub(super) async fn touch(process: &Process) -> ToolResult {
    let options = Options::parse(process.args(), "c")?;
    for path in options.required_operands()? {
        let result = match process.fs.set_times(path, None) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) if !options.has('c') => process.fs.create(path, true).map(drop),
            _ => Ok(()),
        };
        process.check(path, result).await;
    }
    Ok(0)
}
