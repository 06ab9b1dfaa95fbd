//! Derives the version, the build and the start command of a Node.js app.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use build_context::{Filter, Listing, Symlinks};
use serde_json::Value;

use super::Interpreter;
use crate::{
    Error, Reporter,
    build::{
        BuildError, INSTALL_NODE, Step,
        project_files::{self, HIDDEN_OUTPUTS},
    },
    detect::{
        javascript::{depends_on, expand_scripts},
        linux::LinuxProject,
        read_package,
    },
    file::FILE_NAME,
};

/// The servers that frameworks build, whose projects have no script for them.
const BUILT_SERVERS: [(&str, &str); 3] = [
    ("nuxt", "node .output/server/index.mjs"),
    ("@sveltejs/adapter-node", "node build"),
    ("@astrojs/node", "node dist/server/entry.mjs"),
];
const ENTRIES: [&str; 6] = ["server.js", "index.js", "app.js", "src/server.js", "src/index.js", "src/app.js"];
/// The parts of [`HIDDEN_OUTPUTS`] that a server does not read. `standalone` has a copy of `.env`.
const UNUSED_OUTPUTS: [&str; 6] =
    [".next/cache", ".next/dev", ".next/diagnostics", ".next/standalone", ".next/trace", ".next/trace-build"];

/// `command` is that of the project file or the Procfile.
pub async fn describe(project: &LinuxProject, command: Option<String>) -> Result<Interpreter, Error> {
    let dir = &project.dir;
    let package = read_package(dir)?;
    let command = command.or_else(|| Some(format!("node {}", shlex::try_quote(project.entry.as_ref()?).ok()?)));
    let Some(command) = command.or_else(|| default_command(dir, &package)) else {
        let fix = format!("add a `start` script to package.json, or set `start_command` in {FILE_NAME}");
        return Err(BuildError::Settings(format!("found no command that starts the app; {fix}")).into());
    };
    let command = expand_scripts(&command, &package);

    let declared = [".nvmrc", ".node-version"].iter().find_map(|file| fs_utils::text::read(&dir.join(file)).ok());
    let range = declared.as_deref().or(package["engines"]["node"].as_str()).unwrap_or_default();
    let version = select_version(range, host_version(dir).await?).to_string();
    let base = if command.starts_with("bun ") {
        "docker.io/oven/bun:1-slim".to_owned()
    } else if depends_on(&package, "@prisma/client") {
        // The slim image lacks OpenSSL.
        format!("docker.io/library/node:{version}")
    } else {
        format!("docker.io/library/node:{version}-slim")
    };

    let env = [("NODE_ENV", "production"), ("HOST", "0.0.0.0")].map(|(name, value)| (name.into(), value.into()));
    Ok(Interpreter { version, command, env: env.into(), base })
}

/// Returns the command that runs the `build` script, if there is one.
pub fn build_command(dir: &Path) -> Option<String> {
    read_package(dir).ok()?["scripts"]["build"].is_string().then(|| "npm run build".to_owned())
}

/// Returns the directories above the scripts that `command` runs. If one is ignored, a compiler has written it.
pub fn script_dirs(project: &Path, command: &str) -> Vec<PathBuf> {
    let spellings = |word: &str| ["", ".js", "/index.js"].map(|suffix| project.join(format!("{word}{suffix}")));
    let is_script = |path: &PathBuf| {
        path.extension().is_some_and(|extension| ["cjs", "js", "mjs"].iter().any(|it| extension == *it))
            && path.is_file()
    };

    let mut dirs = Vec::new();
    for script in command.split([' ', '"', '\'']).flat_map(spellings).filter(is_script) {
        dirs.extend(
            script
                .ancestors()
                .skip(1)
                .take_while(|dir| *dir != project && dir.starts_with(project))
                .map(Path::to_owned),
        );
    }
    dirs
}

/// Lists the outputs of the build that are in dot directories, each with its name.
pub fn hidden_outputs(filter: &Filter, reporter: &Reporter) -> Result<Vec<(&'static str, Listing)>, Error> {
    let mut listings = Vec::new();
    for name in HIDDEN_OUTPUTS.into_iter().filter(|name| filter.project.join(name).is_dir()) {
        let dir = filter.project.join(name);
        let filter = Filter { outputs: [dir.clone()].into(), ..filter.clone() };
        let is_used = |path: &str| !UNUSED_OUTPUTS.contains(&format!("{name}/{path}").as_str());
        let mut listing = filter.walk(&dir, Symlinks::Keep, |entry| Ok::<_, Error>(is_used(entry.path)))?;
        project_files::screen(&filter, &mut listing, reporter)?;
        listings.push((name, listing));
    }
    Ok(listings)
}

/// Returns the major version of the host's Node.js.
pub async fn host_version(dir: &Path) -> Result<u32, BuildError> {
    let mut node = Step::new(dir, "node", &["--version"], INSTALL_NODE);
    node.command.stdout(Stdio::piped());
    let output = String::from_utf8_lossy(&node.exchange(&[]).await?).into_owned();
    major_version(&output).ok_or_else(|| BuildError::Settings(format!("node reports the version {output:?}")))
}

/// Returns the first number in `text`.
pub fn major_version(text: &str) -> Option<u32> {
    text.split(|character: char| !character.is_ascii_digit()).find(|word| !word.is_empty())?.parse().ok()
}

fn default_command(dir: &Path, package: &Value) -> Option<String> {
    let script = |name: &str| package["scripts"][name].is_string().then(|| format!("npm run {name}"));
    let built = BUILT_SERVERS.into_iter().find(|(name, _)| depends_on(package, name));
    let mut entries = package["main"].as_str().into_iter().chain(ENTRIES);
    let entry = entries.find(|path| path.ends_with("js") && dir.join(path).is_file());

    script("start:prod")
        .or_else(|| built.map(|(_, command)| command.to_owned()))
        .or_else(|| script("start"))
        .or_else(|| Some(format!("node {}", shlex::try_quote(entry?).ok()?)))
        .or_else(|| script("dev"))
}

/// Returns the host's major version if a range of npm allows it, and otherwise the range's first.
fn select_version(range: &str, host: u32) -> u32 {
    let allows_host = |alternative: &str| {
        let (lower, upper) = alternative.split_once('<').unwrap_or((alternative, ""));
        let is_open = lower.contains('>');
        let above = major_version(lower).is_none_or(|lower| lower == host || (is_open && lower < host));
        above && major_version(upper).is_none_or(|upper| host < upper)
    };
    if range.split("||").any(allows_host) { host } else { major_version(range).unwrap_or(host) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_of_the_start_script_is_an_output_and_that_of_its_data_is_not() {
        let project = tempfile::tempdir().unwrap();
        for path in ["compiled/main.js", "data/dev.db"].map(|path| project.path().join(path)) {
            std::fs::create_dir(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }

        let dirs = script_dirs(project.path(), "node ./compiled/main --database data/dev.db");
        assert_eq!(dirs, [project.path().join("compiled")]);
    }

    #[test]
    fn version_is_the_hosts_unless_the_project_excludes_it() {
        let ranges = ["", "lts/*", ">=18", "^20 || ^22.1", ">=18 <23", "v20.11.0\n", ">=24", ">=18.0.0 <21", "18.x"];
        assert_eq!(ranges.map(|range| select_version(range, 22)), [22, 22, 22, 22, 22, 20, 24, 18, 18]);
    }
}
