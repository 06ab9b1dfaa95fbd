//! Files anywhere in the container.

use std::{fs, path::Path};

use crate::Result;

/// A `.json` file is saved by a rename, and any other in place.
pub fn write(path: &str, value: &str) -> Result<()> {
    let path = Path::new("/").join(path);
    fs::create_dir_all(path.parent().ok_or("expected the path of a file")?)?;
    if path.extension().is_none_or(|extension| extension != "json") {
        return Ok(fs::write(path, value)?);
    }

    let temporary = path.with_extension("new");
    fs::write(&temporary, value)?;
    Ok(fs::rename(temporary, path)?)
}

pub fn dump(dir: &Path) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        // These have the devices, and the node's files for the Pod.
        if ["/dev", "/etc", "/var"].iter().any(|system_dir| path.starts_with(system_dir)) {
            continue;
        }

        if entry.file_type()?.is_dir() {
            lines.extend(dump(&path)?);
            continue;
        }

        let content = fs::read(&path)?;
        if content.starts_with(b"write-") {
            lines.push(format!("files{}={}", path.display(), String::from_utf8(content)?));
        }
    }
    Ok(lines)
}
