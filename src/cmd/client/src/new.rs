//! `coracle new`: creates a project from a template. The templates are the examples in `wasm-examples`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, ValueEnum};
use cli_base::{CliError, output::print_hint};
use project::values;

use crate::ClientError;

/// Arguments of `coracle new`.
#[derive(Debug, Args)]
pub struct New {
    /// Directory to create, or an empty one. Its name becomes the project's name
    directory: PathBuf,
    /// Template to use
    #[arg(short, long, value_enum, default_value_t = Template::Rust)]
    template: Template,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Template {
    /// axum app in Rust
    Rust,
    /// Hono app in TypeScript
    Javascript,
    /// Flask app in Python
    Python,
    /// net/http server in Go
    Go,
    /// Chat in TypeScript, with WebSockets that reach all replicas
    Chat,
    /// HTTP component in Rust on the bindings of WASI 0.2
    RustWasi,
    /// HTTP component in Rust that streams its response with WASI 0.3
    RustP3,
    /// HTTP component in Rust that uses the key-value store
    KeyValue,
    /// HTTP component in Rust with a SQLite database, migrations and a secret
    Sqlite,
    /// Spin application in Rust
    Spin,
    /// Spin application in Rust that stores MQTT messages in SQLite, and shows them in a live chart
    Mqtt,
    /// Spin application in Rust that sends a site's MQTT messages to its hub
    Forwarder,
    /// HTTP component in Rust that stores those messages on the hub
    Collector,
}

struct Example {
    /// The project name that the files contain.
    name: &'static str,
    /// Relative paths and contents.
    files: &'static [(&'static str, &'static str)],
    gitignore: &'static str,
}

macro_rules! example {
    ($name:literal, [$($file:literal),+], $gitignore:literal) => {
        Example {
            name: $name,
            files: &[
                ("coracle.toml", include_str!(concat!("../../../../wasm-examples/", $name, "/coracle.toml"))),
                $(($file, include_str!(concat!("../../../../wasm-examples/", $name, "/", $file)))),+
            ],
            gitignore: $gitignore,
        }
    };
}

impl Template {
    fn example(self) -> Example {
        match self {
            Self::Rust => example!("hello-axum", ["Cargo.toml", "src/lib.rs"], "/target\n"),
            Self::Javascript => example!(
                "hello-js",
                ["package.json", "src/env.d.ts", "src/index.test.ts", "src/index.ts", "tsconfig.json"],
                "/node_modules\n"
            ),
            Self::Python => {
                example!("hello-python", ["app.py", "requirements.txt", "test_app.py"], "/.venv\n__pycache__\n")
            }
            Self::Go => example!("hello-go", ["go.mod", "main.go", "main_test.go"], "/hello-go\n"),
            Self::Chat => example!(
                "chat-js",
                ["package.json", "public/chat.js", "public/index.html", "src/index.ts", "tsconfig.json"],
                "/node_modules\n"
            ),
            Self::RustWasi => example!("hello-http", ["Cargo.toml", "src/lib.rs"], "/target\n"),
            Self::RustP3 => example!("hello-p3", ["Cargo.toml", "src/lib.rs"], "/target\n"),
            Self::KeyValue => example!("key-value", ["Cargo.toml", "src/lib.rs", "wit/world.wit"], "/target\n"),
            Self::Sqlite => {
                example!("sqlite-orders", ["Cargo.toml", "src/lib.rs", "migrations/0001_orders.sql"], "/target\n")
            }
            Self::Forwarder => example!("fleet-forwarder", ["Cargo.toml", "spin.toml", "src/lib.rs"], "/target\n"),
            Self::Collector => {
                example!("fleet-collector", ["Cargo.toml", "src/lib.rs", "migrations/0001_readings.sql"], "/target\n")
            }
            Self::Mqtt => example!(
                "mqtt-sensors",
                [
                    "spin.toml",
                    "migrations/0001_readings.sql",
                    "page/Cargo.toml",
                    "page/src/chart.js",
                    "page/src/lib.rs",
                    "store/Cargo.toml",
                    "store/src/lib.rs"
                ],
                "/target\n"
            ),
            Self::Spin => example!("spin-notes", ["spin.toml", "Cargo.toml", "src/lib.rs"], "/target\n"),
        }
    }
}

impl New {
    /// Runs the subcommand.
    pub fn run(self) -> Result<(), ClientError> {
        create(&self.directory, self.template)?;
        let dir = self.directory.display();
        let commands = match self.template {
            Template::Mqtt => format!("coracle run {dir} --variable broker=mqtt://HOST"),
            Template::Forwarder => format!("coracle deploy {dir} --channel stable"),
            Template::Sqlite => format!("cd {dir}\n  coracle secret set ADMIN_TOKEN\n  coracle run"),
            _ => format!("coracle run {dir}"),
        };
        print_hint(&format!("Created {dir}. Build and run it with:\n  {commands}"));
        Ok(())
    }
}

fn create(dir: &Path, template: Template) -> Result<(), ClientError> {
    let absolute = std::path::absolute(dir).map_err(CliError::file(dir))?;
    let name = absolute.file_name().unwrap_or_default().to_string_lossy();
    let name = values::app_name(&name.to_ascii_lowercase().replace('_', "-"))
        .map_err(|reason| CliError::Usage(format!("invalid project name {name:?}: {reason}")))?;
    ensure_empty(dir)?;

    let example = template.example();
    for (file, content) in example.files.iter().chain([&(".gitignore", example.gitignore)]) {
        let path = dir.join(file);
        let content = if file.ends_with(".rs") { (*content).to_owned() } else { rename(content, example.name, &name) };
        let created = path.parent().map_or(Ok(()), fs::create_dir_all);
        created.and_then(|()| fs::write(&path, content)).map_err(CliError::file(&path))?;
    }
    Ok(())
}

/// Replaces the project's name, and the name of the file that Cargo derives from it.
fn rename(content: &str, from: &str, to: &str) -> String {
    let output = |name: &str| format!("{}.wasm", name.replace('-', "_"));
    content.replace(from, to).replace(&output(from), &output(to))
}

/// Accepts a directory that is missing or contains only a Git repository.
fn ensure_empty(dir: &Path) -> Result<(), ClientError> {
    let mut entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(CliError::file(dir))?,
    };
    if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == ".git")) {
        return Ok(());
    }
    Err(ClientError::ProjectDirNotEmpty(dir.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_is_named_after_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let project = dir.path().join("My_App");
        create(&project, Template::Spin).unwrap();

        let manifest = fs::read_to_string(project.join("spin.toml")).unwrap();
        assert!(manifest.contains("name = \"my-app\"") && manifest.contains("/my_app.wasm"), "{manifest}");
        assert!(fs::read_to_string(project.join("Cargo.toml")).unwrap().contains("name = \"my-app\""));
    }

    #[test]
    fn every_http_template_has_a_project_file_with_a_health_path() {
        for template in Template::value_variants() {
            let dir = tempfile::tempdir().unwrap();
            let project = dir.path().join("shop");
            create(&project, *template).unwrap();

            let file = project::file::ProjectFile::read(&project.join("coracle.toml"), None).unwrap();
            assert_eq!(file.name.as_deref(), Some("shop"), "{template:?}");
            let is_adapted =
                matches!(template, Template::Javascript | Template::Python | Template::Go | Template::Chat);
            let serves_http = !matches!(template, Template::Forwarder);
            assert!(file.settings.health.is_some() || is_adapted || !serves_http, "{template:?}");
        }
    }

    #[test]
    fn every_template_turns_service_links_off() {
        for template in Template::value_variants() {
            let dir = tempfile::tempdir().unwrap();
            let project = dir.path().join("shop");
            create(&project, *template).unwrap();

            let file = project::file::ProjectFile::read(&project.join("coracle.toml"), None).unwrap();
            assert_eq!(file.settings.service_links, Some(false), "{template:?}");
        }
    }

    #[test]
    fn templates_do_not_depend_on_the_examples_workspace() {
        for template in Template::value_variants() {
            for (file, content) in template.example().files {
                assert!(!content.contains("workspace"), "{template:?}: {file}");
            }
        }
    }

    #[test]
    fn existing_files_are_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let project = dir.path().join("app");
        fs::create_dir_all(project.join(".git")).unwrap();
        create(&project, Template::Go).unwrap();
        fs::write(project.join("main.go"), "mine").unwrap();

        let error = create(&project, Template::Go).unwrap_err();
        assert!(error.to_string().contains("not empty"), "{error}");
        assert_eq!(fs::read_to_string(project.join("main.go")).unwrap(), "mine");
    }

    #[test]
    fn invalid_name_creates_nothing() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["1st", "a b", "a\"b"] {
            let error = create(&dir.path().join(name), Template::Rust).unwrap_err();
            assert!(error.to_string().contains("invalid project name"), "{error}");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
