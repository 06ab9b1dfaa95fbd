//! Reads the result files of earlier runs.

use std::{fs, path::Path};

use serde::Deserialize;

/// One result file. Fields that a file lacks have their defaults.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct StoredRun {
    /// The file's name without its extension, which is the time of the run.
    #[serde(skip)]
    pub name: String,
    pub machine: StoredMachine,
    pub figures: Vec<StoredFigure>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct StoredMachine {
    /// The Cargo profile of the run. Older files lack it.
    pub profile: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct StoredFigure {
    pub what: String,
    pub unit: String,
    /// `None` if the value was not finite.
    pub value: Option<f64>,
}

/// Returns the runs in `dir`, newest first. Skips files that are not results, such as the empty file of a run that is being saved.
pub fn stored_runs(dir: &Path) -> Vec<StoredRun> {
    let read = |path: &Path| {
        let run: StoredRun = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        Some(StoredRun { name: path.file_stem()?.to_str()?.to_owned(), ..run })
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut runs: Vec<StoredRun> = entries.filter_map(|entry| read(&entry.path())).collect();
    runs.sort_by(|a, b| b.name.cmp(&a.name));
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_sorted_newest_first_without_invalid_files() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let run = r#"{"machine": {"cores": 2}, "figures": [{"what": "a / b", "unit": "", "value": null}]}"#;
        for (name, text) in [("01Z", run), ("02Z-2", run), ("02Z", run), ("03Z", "")] {
            fs::write(dir.path().join(format!("{name}.json")), text).expect("the file is written");
        }

        let names: Vec<String> = stored_runs(dir.path()).into_iter().map(|run| run.name).collect();
        assert_eq!(names, ["02Z-2", "02Z", "01Z"]);
    }
}
