//! Recognises the secrets that an app gets from `.env` on the developer's host. That file is not deployed.

use std::sync::LazyLock;

use build_context::Filter;
use regex::Regex;

use crate::{Error, build::project_files, detect::Sources};

static SECRET_NAME: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("(?i)secret|pass|token|salt|key$|pin$").expect("a valid pattern"));

/// Lists the secrets that the project's `.env` sets, and that its source code names.
pub fn names(filter: &Filter) -> Result<Vec<String>, Error> {
    let dir = &filter.project;
    let variables = fs_utils::env_file::read(&dir.join(".env")).unwrap_or_default();
    let secrets = variables.into_iter().filter(|(name, value)| SECRET_NAME.is_match(name) && !value.is_empty());
    let mut names = Vec::from_iter(secrets.map(|(name, _)| name));
    if !names.is_empty() {
        let sources = Sources::read(dir, project_files::scan(filter, None)?.files.keys().map(String::as_str));
        names.retain(|name| sources.lines().any(|line| !line.file.starts_with(".env") && line.text.contains(name)));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_with_a_value_that_the_code_reads_count() {
        let source = "key = getenv('SECRET_KEY', 'dev')\nprint(getenv('DEBUG'), getenv('API_TOKEN'))\n# DB_PASSWORD";
        let env = "SECRET_KEY=real\nDEBUG=1\nAPI_TOKEN=\nDB_PASSWORD=unused";
        let (_, dir) = Sources::of(&[("app.py", source), (".env", env)]);

        assert_eq!(names(&Filter::new(&dir.path().canonicalize().unwrap())).unwrap(), ["SECRET_KEY"]);
    }
}
