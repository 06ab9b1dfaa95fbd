//! Derives the keys of a project for the Linux target.

use std::{collections::BTreeSet, path::Path};

use component_base::errors::printable;
use pod_annotations::LOCALHOST_PORT;
use serde_json::json;

use super::{files, python, volumes};
use crate::{
    Error, Reporter, Warning,
    build::{linux::default_base, list_files},
    detect::{
        Sources, derive_name,
        javascript::{depends_on, expand_scripts},
        linux::{DOCKERFILE, LinuxProject, Stack},
        listener, read_package,
    },
    manifests::DEFAULT_PORT,
};

/// The volume that makes all of the container's files durable.
const ROOT_VOLUME: &str = "
# The release command and the app share their files, such as a SQLite database. With a database server, delete this.
[volumes.files]
path = \"/\"
";
/// Files other than sources that may name the database's driver.
const DEPENDENCY_FILES: [&str; 4] = ["alembic.ini", "package.json", "pyproject.toml", "requirements.txt"];
const MIGRATION_SCRIPTS: [&str; 7] =
    ["migrate:deploy", "db:migrate", "db-migrate", "migrate", "migrate:up", "migrate:latest", "migration:run"];
/// A script with one of these words writes migrations, deletes data or needs the developer's host.
const DEVELOPMENT_WORDS: [&str; 12] =
    ["create", "dev", "docker", "down", "drop", "force", "fresh", "generate", "make", "reset", "rollback", "undo"];
/// Packages that migrate a database, each with a glob of its migrations and its command. The first match counts.
const NODE_MIGRATIONS: [(&str, &str, &str); 5] = [
    ("prisma", "prisma/migrations/*/migration.sql", "prisma migrate deploy"),
    ("prisma", "prisma/schema.prisma", "prisma db push"),
    ("drizzle-kit", "drizzle/*.sql", "drizzle-kit migrate"),
    ("knex", "knexfile.*", "knex migrate:latest"),
    ("sequelize-cli", "migrations/*.js", "sequelize db:migrate"),
];

/// Returns all keys but `name` and `target`.
pub async fn describe(project: &LinuxProject, name: &str, reporter: &Reporter) -> Result<String, Error> {
    let dir = &project.dir;
    let paths = list_files(dir)?;
    let sources = Sources::read(dir, paths.iter().map(String::as_str));

    let mut text = String::new();
    let port = port(project, &sources);
    if let Some(port) = port {
        text += &format!("\n# The app listens on this port, which it also gets as PORT.\nport = {port}\n");
    }
    let release_command = release_command(project);
    if let Some(command) = &release_command {
        text += &super::release_key(command);
    }
    text += &super::example_secrets(dir);

    let mut volumes = volume_tables(&volumes::find(project, name, &paths));
    if release_command.is_some() && uses_sqlite(dir, &sources) {
        volumes += ROOT_VOLUME;
    }
    if !volumes.is_empty() {
        text += "\n# A volume is on one node, and its files are not made for several servers.\nreplicas = 1\n";
    }

    if let Some(location) = listener::find_loopback(&project.stack, &sources) {
        let port = port.unwrap_or(DEFAULT_PORT);
        text +=
            &format!("\n# {} listens only on localhost, so the Pod forwards this port there.\n", printable(&location));
        text += &format!("[annotations]\n{} = \"{port}\"\n", json!(LOCALHOST_PORT.key));
    }

    let build = build_keys(project, name, reporter).await;
    if !build.is_empty() {
        text += &format!("\n[build]\n{build}");
    }
    Ok(text + &volumes)
}

fn port(project: &LinuxProject, sources: &Sources) -> Option<u16> {
    if let Stack::Dockerfile(file) = &project.stack {
        let text = fs_utils::text::read(file).ok()?;
        let ports = text.lines().rev().find_map(|line| line.trim().strip_prefix("EXPOSE "))?;
        return ports.trim().split([' ', '/']).next()?.parse().ok();
    }

    let script = || Some(read_package(&project.dir).ok()?["scripts"]["start"].as_str()?.to_owned());
    listener::find_port(&project.start_command().or_else(script).unwrap_or_default(), sources)
}

fn release_command(project: &LinuxProject) -> Option<String> {
    let dir = &project.dir;
    let line = match project.stack {
        Stack::Python => project.procfile("release").or_else(|| python::release_command(dir)),
        Stack::Node => project.procfile("release").or_else(|| node_migration(dir)),
        Stack::Go | Stack::Rust | Stack::Dockerfile(_) => None,
    }?;

    let sets_variable = line.split(' ').next().is_some_and(|word| word.contains('='));
    let needs_shell = sets_variable || line.contains([';', '&', '|', '$', '<', '>']);
    if needs_shell { Some(format!("sh -c {}", shlex::try_quote(&line).ok()?)) } else { Some(line) }
}

/// Returns the project's own script that applies its migrations, or else the command of its tool.
fn node_migration(dir: &Path) -> Option<String> {
    let package = read_package(dir).ok()?;
    let script = |name: &str| Some(expand_scripts(package["scripts"][name].as_str()?, &package));
    let only_applies = |line: &String| {
        !line.split(|character: char| !character.is_alphabetic()).any(|word| DEVELOPMENT_WORDS.contains(&word))
    };
    let is_used =
        |(name, glob, _): &(&str, &str, &str)| depends_on(&package, name) && files(dir, glob).next().is_some();

    let own = MIGRATION_SCRIPTS.into_iter().filter_map(script).find(only_applies);
    own.or_else(|| NODE_MIGRATIONS.into_iter().find(is_used).map(|(.., command)| command.to_owned()))
}

async fn build_keys(project: &LinuxProject, name: &str, reporter: &Reporter) -> String {
    if let Stack::Dockerfile(_) = project.stack {
        return format!("dockerfile = {}\n", json!(DOCKERFILE));
    }

    let mut text = String::new();
    match default_base(project, name, reporter).await {
        Ok(Some(base)) => text += &format!("# To update it, delete the digest.\nbase = {}\n", json!(base)),
        Ok(None) => {}
        Err(error) => reporter.report(Warning::BaseUnknown(error)),
    }

    let dockerfile = fs_utils::text::read(&project.dir.join(DOCKERFILE)).unwrap_or_default();
    if ["apt-get ", "apt install", "apk add"].iter().any(|command| dockerfile.contains(command)) {
        text +=
            &format!("# If the app needs the system packages of this file:\n# dockerfile = {}\n", json!(DOCKERFILE));
    }
    text
}

/// Names each volume after its directory.
fn volume_tables(paths: &BTreeSet<String>) -> String {
    let mut text = String::new();
    // `ROOT_VOLUME` has this name, also if `coracle files keep` adds it later.
    let mut names = BTreeSet::from(["files".to_owned()]);
    for path in paths {
        let base = derive_name(Path::new(path).file_name().unwrap_or_default()).unwrap_or_else(|_| "data".to_owned());
        let name = if names.contains(&base) { format!("{base}-{}", names.len()) } else { base };
        text += &format!("\n[volumes.{name}]\npath = {}\n", json!(path));
        names.insert(name);
    }
    text
}

fn uses_sqlite(dir: &Path, sources: &Sources) -> bool {
    let names_driver = |file: &&str| fs_utils::text::read(&dir.join(file)).is_ok_and(|text| text.contains("sqlite"));
    sources.contains("sqlite") || DEPENDENCY_FILES.iter().any(names_driver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_command_shares_a_sqlite_database_with_the_app() {
        let keys = |release: &str, driver: &str| {
            let package = json!({"dependencies": {driver: "1"}}).to_string();
            let (_, dir) = Sources::of(&[("package.json", &package), ("Procfile", release)]);
            let project = LinuxProject::detect(dir.path()).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let text = runtime.block_on(describe(&project, "shop", &Reporter::new(drop))).unwrap();
            ["\nreplicas = 1\n", "\n[volumes.files]\npath = \"/\"\n"].map(|key| text.contains(key))
        };

        assert_eq!(keys("release: node migrate.js", "better-sqlite3"), [true; 2]);
        assert_eq!(keys("release: node migrate.js", "pg"), [false; 2]);
        assert_eq!(keys("", "better-sqlite3"), [false; 2]);
    }

    #[test]
    fn release_command_is_the_script_that_only_applies_migrations() {
        let release = |scripts| {
            let dir = tempfile::tempdir().unwrap();
            let package = json!({"scripts": scripts, "dependencies": {"express": "5"}});
            std::fs::write(dir.path().join("package.json"), package.to_string()).unwrap();
            release_command(&LinuxProject::detect(dir.path()).unwrap())
        };

        assert_eq!(release(json!({"db:migrate": "yarn up", "up": "tsx migrate.ts"})).unwrap(), "tsx migrate.ts");
        assert_eq!(release(json!({"migrate": "MODE=live knex up"})).unwrap(), "sh -c 'MODE=live knex up'");
        for line in ["prisma migrate dev", "sequelize db:migrate:undo:all && sequelize db:migrate"] {
            assert_eq!(release(json!({"migrate": line})), None);
        }
    }
}
