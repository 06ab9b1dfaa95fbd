//! Finds the command with which a Python project's framework migrates its database.

use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::json;

use super::files;

const MANAGE_PATTERNS: [&str; 2] = ["manage.py", "*/manage.py"];
const SETTINGS_PATTERNS: [&str; 3] = ["*settings*.py", "*/*settings*.py", "*/settings/*.py"];
/// An assignment to `DATABASES`, unless it is of an empty dictionary. `migrate` fails in a project without a database.
const HAS_DATABASE: &str = r"(?m)^\s*DATABASES\b[^=\n]*=\s*([^\s{]|\{\s*[^\s}])";
const DJANGO_DATABASE: &str = "db.sqlite3";

/// Returns the `migrate` command of a Django project that has a database.
///
/// It is a default, because Django creates tables in no other way. A project with Alembic may also call `create_all`.
pub fn django_release_command(dir: &Path) -> Option<String> {
    let script = relative(dir, &django_script(dir)?)?;
    Some(format!("python {} migrate", shlex::try_quote(&script).ok()?))
}

/// Returns the release command of Django, Flask-Migrate or Alembic.
pub(super) fn release_command(dir: &Path) -> Option<String> {
    let is_flask_migrate = || read(&dir.join("migrations/env.py")).contains("current_app");
    let is_alembic =
        || dir.join("alembic.ini").is_file() || read(&dir.join("pyproject.toml")).contains("[tool.alembic]");

    django_release_command(dir)
        .or_else(|| is_flask_migrate().then(|| "flask db upgrade".to_owned()))
        .or_else(|| is_alembic().then(|| "alembic upgrade head".to_owned()))
}

/// Returns the key of `[build]` that keeps Django's local database, with its users, from seeding the deployed one.
pub(super) fn exclude_key(dir: &Path) -> Option<String> {
    let database = relative(dir, &django_script(dir)?.with_file_name(DJANGO_DATABASE))?;
    Some(format!("# Your local database is not deployed.\nexclude = {}\n", json!([glob::Pattern::escape(&database)])))
}

fn django_script(dir: &Path) -> Option<PathBuf> {
    let mut scripts = MANAGE_PATTERNS.into_iter().flat_map(|pattern| files(dir, pattern));
    let script = scripts.find(|script| read(script).contains("DJANGO_SETTINGS_MODULE"))?;

    let root = script.parent()?;
    let has_database = Regex::new(HAS_DATABASE).expect("the pattern is valid");
    let mut settings = SETTINGS_PATTERNS.into_iter().flat_map(|pattern| files(root, pattern));
    settings.any(|file| has_database.is_match(&read(&file))).then(|| script.clone())
}

fn relative(dir: &Path, path: &Path) -> Option<String> {
    Some(path.strip_prefix(dir).ok()?.to_str()?.replace('\\', "/"))
}

fn read(path: &Path) -> String {
    fs_utils::text::read(path).unwrap_or_default()
}
