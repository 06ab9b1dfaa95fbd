//! The record of the log directories that a node has outside its data directory.
//!
//! Other nodes and other kubelets may share `/var/log/pods`, so a node removes only the directories that it has
//! recorded. They are recorded before the runtime can create them, in one file, so that an idle Pod still has no file
//! of its own.
//!
//! ```text
//!   +/var/log/pods/default_web_UID     the directory may exist
//!   -default_web_UID                   all directories of this name are removed
//! ```
//!
//! Each line begins with its newline, so that a torn write cannot damage the next one. The file is not synced: a power
//! loss may leak the logs of a Pod that had just started.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

const FILE: &str = "pod-logs";
/// The file is compacted when it has this many lines more than twice those of the last compaction.
const SLACK_LINES: usize = 1024;

/// The parents of the recorded directories, by the directories' name.
type Entries = BTreeMap<String, BTreeSet<PathBuf>>;

pub(super) struct Journal {
    path: PathBuf,
    /// The parents of all recorded directories. There are several if `--pod-logs-dir` has changed.
    parents: BTreeSet<PathBuf>,
    lines: usize,
    compacted_lines: usize,
}

impl Journal {
    /// Opens the journal in the kubelet's `root` directory. The file is created by the first entry.
    pub fn open(root: &Path) -> io::Result<Self> {
        let path = root.join(FILE);
        let text = read(&path)?;
        let entries = replay(&text);
        let compacted_lines = entries.len();
        let parents = entries.into_values().flatten().collect();
        Ok(Self { path, parents, lines: text.lines().count(), compacted_lines })
    }

    pub fn parents(&self) -> &BTreeSet<PathBuf> {
        &self.parents
    }

    /// Lists the names of the recorded directories.
    pub fn names(&self) -> io::Result<Vec<String>> {
        Ok(replay(&read(&self.path)?).into_keys().collect())
    }

    pub fn add(&mut self, parent: &Path, name: &str) -> io::Result<()> {
        self.parents.insert(parent.to_owned());
        self.append(&format!("\n+{}", parent.join(name).display()), 1)
    }

    pub fn remove(&mut self, names: &[String]) -> io::Result<()> {
        if self.parents.is_empty() {
            return Ok(());
        }

        self.append(&String::from_iter(names.iter().map(|name| format!("\n-{name}"))), names.len())?;
        if self.lines > 2 * self.compacted_lines + SLACK_LINES { self.compact() } else { Ok(()) }
    }

    fn append(&mut self, text: &str, lines: usize) -> io::Result<()> {
        self.lines += lines;
        fs::OpenOptions::new().create(true).append(true).open(&self.path)?.write_all(text.as_bytes())
    }

    fn compact(&mut self) -> io::Result<()> {
        let entries = replay(&read(&self.path)?);
        let dirs = entries.iter().flat_map(|(name, parents)| parents.iter().map(move |parent| parent.join(name)));
        let lines = Vec::from_iter(dirs.map(|dir| format!("\n+{}", dir.display())));

        let staged = self.path.with_extension("new");
        fs::write(&staged, lines.concat())?;
        fs::rename(&staged, &self.path)?;
        self.lines = lines.len();
        self.compacted_lines = lines.len();
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs_utils::ignore_not_found(fs::read(path))?).into_owned())
}

fn replay(text: &str) -> Entries {
    let mut entries = Entries::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('-') {
            entries.remove(name);
        } else if let Some((parent, name)) = line.strip_prefix('+').and_then(parse_directory) {
            entries.entry(name.to_owned()).or_default().insert(parent.to_owned());
        }
    }
    entries
}

/// Splits the path of a Pod's log directory. A torn line may name `/var/log` itself, which is rejected.
fn parse_directory(text: &str) -> Option<(&Path, &str)> {
    let path = Path::new(text);
    let name = path.file_name()?.to_str()?;
    let is_pod = name.split('_').filter(|part| !part.is_empty()).count() == 3;
    path.parent().filter(|parent| is_pod && parent.is_absolute()).map(|parent| (parent, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_lines_are_ignored() {
        let entries =
            replay("\n+/var/log\n+/var/log/pods/a_b\n+/var/log/pods/a_b_1\n-a_b\n+x_y_z\n+/var/log/pods/a_b_");
        assert_eq!(Vec::from_iter(entries.into_keys()), ["a_b_1"]);
    }

    #[test]
    fn churn_keeps_the_file_small_and_the_live_entries() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut journal = Journal::open(root.path()).expect("open succeeds");
        journal.add(Path::new("/old"), "team_stays_1").expect("add succeeds");
        for number in 0..2 * SLACK_LINES {
            let name = format!("team_job_{number}");
            journal.add(Path::new("/new"), &name).expect("add succeeds");
            journal.remove(&[name]).expect("remove succeeds");
        }

        let reopened = Journal::open(root.path()).expect("open succeeds");
        assert_eq!(reopened.names().expect("read succeeds"), ["team_stays_1"]);
        assert_eq!(reopened.parents(), &BTreeSet::from([PathBuf::from("/old")]));
        assert!(reopened.lines < SLACK_LINES + 10, "{}", reopened.lines);
    }
}
