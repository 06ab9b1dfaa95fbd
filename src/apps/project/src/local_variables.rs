//! Finds the variables that an app gets from `.env` on the developer's host. That file is not deployed.

use build_context::Filter;

use crate::{Error, build::project_files, detect::Sources, skipped::Skipped};

const FILE_NAME: &str = ".env";
/// A deployment sets these itself, or does without them.
const HOST_VARIABLES: [&str; 3] = ["HOST", "NODE_ENV", "PORT"];

/// Lists the variables that the project's `.env` sets, that its source code names, and that are not `deployed`.
pub fn skipped(filter: &Filter, deployed: &[&str]) -> Result<Vec<Skipped>, Error> {
    let dir = &filter.project;
    let path = dir.join(FILE_NAME);
    // A directory of that name is a virtual environment.
    if !path.is_file() {
        return Ok(Vec::new());
    }
    let variables = match fs_utils::env_file::read(&path) {
        Ok(variables) => variables,
        Err(error) => {
            let problem = format!("failed to check that the app has the variables of {FILE_NAME}: {error}");
            return Ok(vec![Skipped { name: FILE_NAME.to_owned(), problem }]);
        }
    };

    let mut names = Vec::from_iter(variables.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, _)| name));
    names.retain(|name| !deployed.contains(&name.as_str()) && !HOST_VARIABLES.contains(&name.as_str()));
    if !names.is_empty() {
        let sources = Sources::read(dir, project_files::scan(filter, None)?.files.keys().map(String::as_str));
        let lines = sources.lines().filter(|line| !line.file.starts_with(FILE_NAME));
        let words =
            Vec::from_iter(lines.flat_map(|line| line.text.split(|it: char| !it.is_alphanumeric() && it != '_')));
        // A class of pydantic-settings has the names in lower case.
        names.retain(|name| {
            words.iter().any(|word| word == name || (name.contains('_') && word.eq_ignore_ascii_case(name)))
        });
    }

    let problem = format!(
        "{FILE_NAME} is not deployed, so the app would run without {}; set them with `coracle secret set --env-file \
         {FILE_NAME}`, or list them in `env` or `secrets`",
        names.join(", ")
    );
    Ok(names.into_iter().map(|name| Skipped { name, problem: problem.clone() }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(source: &str, env: &str) -> Vec<String> {
        let (_, dir) = Sources::of(&[("app.py", source), (FILE_NAME, env)]);
        let skipped = skipped(&Filter::new(&dir.path().canonicalize().unwrap()), &["MODE"]).unwrap();
        skipped.into_iter().map(|part| part.name).collect()
    }

    #[test]
    fn only_missing_variables_with_a_value_that_the_code_names_count() {
        let source = "secret_key: str\nread('LOGIN', 'API_TOKEN', 'MODE', 'PORT', 'USER_ID')\n# DB_PASSWORD";
        let env = "SECRET_KEY=real\nLOGIN=on\nAPI_TOKEN=\nDB_PASSWORD=unused\nMODE=a\nPORT=1\nUSER=a";

        assert_eq!(names(source, env), ["SECRET_KEY", "LOGIN"]);
    }

    #[test]
    fn invalid_file_counts_as_a_whole() {
        assert_eq!(names("", "A='open"), [FILE_NAME]);
    }
}
