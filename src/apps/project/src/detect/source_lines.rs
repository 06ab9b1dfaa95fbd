//! The text of a project's source files, in which heuristics search.

use std::path::Path;

const EXTENSIONS: [&str; 11] = ["cjs", "go", "js", "jsx", "mjs", "mts", "prisma", "py", "rs", "ts", "tsx"];
/// Tests, build outputs and the code of browsers say nothing about the server.
const SKIPPED_DIRS: [&str; 12] = [
    "__tests__",
    "assets",
    "build",
    "dist",
    "docs",
    "examples",
    "public",
    "scripts",
    "static",
    "test",
    "tests",
    "vendor",
];
/// The deployed app usually gets the same settings as secrets.
const ENV_FILES: [&str; 2] = [".env", ".env.example"];
/// Longer lines are minified code or data.
const LINE_BYTES_MAX: usize = 400;

/// The source files of a project.
pub struct Sources {
    /// The paths and texts of the `.env` files, and then of the source files, shallowest first.
    files: Vec<(String, String)>,
}

/// A line that is not a comment.
pub struct Line<'a> {
    pub file: &'a str,
    pub text: &'a str,
    number: usize,
}

impl Sources {
    /// Reads the source files among `paths`. Unreadable ones are skipped.
    pub fn read<'a>(dir: &Path, paths: impl Iterator<Item = &'a str>) -> Self {
        let paths = Vec::from_iter(paths.map(str::to_owned));
        let is_source = |path: &&String| {
            path.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension))
                && !path.split('/').any(|name| name.starts_with('.') || SKIPPED_DIRS.contains(&name))
                && !["_test.", ".test.", ".spec.", "test_", "conftest"].iter().any(|part| path.contains(part))
        };

        let read = |path: &String| Some((path.clone(), fs_utils::text::read(&dir.join(path)).ok()?));
        let env_files = ENV_FILES.map(str::to_owned);
        let mut files = Vec::from_iter(env_files.iter().chain(paths.iter().filter(is_source)).filter_map(read));
        files.sort_by_key(|(path, _)| path.matches('/').count());
        Self { files }
    }

    /// Whether any source file contains `text`.
    pub fn contains(&self, text: &str) -> bool {
        self.files.iter().any(|(_, source)| source.contains(text))
    }

    pub fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        let lines = self.files.iter().flat_map(|(file, source)| {
            source.lines().zip(1..).map(move |(text, number)| Line { file, text: text.trim(), number })
        });
        lines.filter(|line| {
            line.text.len() <= LINE_BYTES_MAX && !["#", "//", "*"].iter().any(|it| line.text.starts_with(it))
        })
    }

    #[cfg(test)]
    pub fn of(files: &[(&str, &str)]) -> (Self, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in files {
            std::fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(dir.path().join(path), text).unwrap();
        }
        (Self::read(dir.path(), files.iter().map(|(path, _)| *path)), dir)
    }
}

impl Line<'_> {
    /// Returns `FILE:LINE`.
    pub fn location(&self) -> String {
        format!("{}:{}", self.file, self.number)
    }
}
