//! Translates the configuration of a Cloudflare Worker into the keys of a project file.

mod restrictions;
mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::files;
use crate::{CliError, env_file, output::printable, project_file::line_number, run::read_package};

/// In wrangler's order of precedence.
pub const FILE_NAMES: [&str; 3] = ["wrangler.json", "wrangler.jsonc", "wrangler.toml"];
/// Where Cloudflare's Vite plugin writes the static files.
const VITE_OUTPUT: &str = "dist/client";

/// The top level of a configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Wrangler {
    pub main: Option<String>,
    build: Build,
    vars: BTreeMap<String, Value>,
    secrets: Secrets,
    d1_databases: Vec<Binding>,
    kv_namespaces: Vec<Binding>,
    assets: Option<Assets>,
    pages_build_output_dir: Option<String>,
    triggers: Triggers,
    #[serde(flatten)]
    others: Unread,
}

/// The keys of a table that have no field.
type Unread = BTreeMap<String, Value>;

#[derive(Default, Deserialize)]
struct Build {
    command: Option<String>,
    #[serde(flatten)]
    others: Unread,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Secrets {
    required: Vec<String>,
}

#[derive(Deserialize)]
struct Binding {
    binding: String,
    migrations_dir: Option<String>,
    /// The database or namespace at Cloudflare.
    #[serde(alias = "database_id")]
    id: Option<String>,
    #[serde(flatten)]
    others: Unread,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Assets {
    directory: Option<String>,
    binding: Option<String>,
    not_found_handling: String,
    run_worker_first: Option<WorkerFirst>,
    /// The opposite of `run_worker_first`, in wrangler 3.
    #[serde(alias = "experimental_serve_directly")]
    serve_directly: Option<bool>,
    #[serde(flatten)]
    others: Unread,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`run_worker_first` must be true, false or a list of patterns")]
enum WorkerFirst {
    Always(bool),
    Paths(Vec<String>),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Triggers {
    crons: Vec<String>,
    #[serde(flatten)]
    others: Unread,
}

impl Wrangler {
    /// Reads the configuration in `dir`, if there is one.
    ///
    /// # Errors
    /// Fails if it is unreadable or invalid.
    pub fn read(dir: &Path) -> Result<Option<Self>, CliError> {
        let Some(path) = FILE_NAMES.iter().map(|name| dir.join(name)).find(|path| path.exists()) else {
            return Ok(None);
        };
        let text = fs_utils::text::read(&path).map_err(CliError::file(&path))?;
        let parsed = if path.ends_with("wrangler.toml") {
            toml::from_str(&text).map_err(|error| {
                let line = line_number(&text, error.span().unwrap_or_default().start);
                format!("line {line}: {}", error.message())
            })
        } else {
            jsonc_parser::parse_to_serde_value(&text, &jsonc_parser::ParseOptions::default())
                .map_err(|error| error.to_string())
        };
        parsed.map(Some).map_err(|reason| CliError::Usage(printable(&format!("{}: {reason}", path.display()))))
    }

    /// Whether it names a Worker or a directory of static files.
    pub fn has_app(&self) -> bool {
        self.main.is_some()
            || self.pages_build_output_dir.is_some()
            || self.assets.as_ref().is_some_and(|assets| assets.directory.is_some())
    }

    /// Completes a configuration of wrangler 1, which has no `main`. Its build command only bundles that module.
    pub fn set_detected_main(&mut self, entry: &str) {
        self.main = Some(entry.to_owned());
        self.build.command = None;
    }

    /// Returns the keys of the project file.
    pub fn describe(&self, dir: &Path) -> String {
        let has_worker = self.main.is_some();
        let mut text = if has_worker { self.data(dir) } else { String::new() };
        let directory = self.assets_directory();

        // wrangler leaves the static files to the package's own build.
        let has_script = read_package(dir).is_ok_and(|package| {
            package["scripts"]["build"].as_str().is_some_and(|script| !script.contains("wrangler"))
        });
        let command = self.build.command.as_deref().filter(|command| !command.is_empty());
        let command = command.or((has_script && directory.is_some()).then_some("npm run build"));
        let build = [("command", command), ("entry", self.main.as_deref())];
        text += &table("build", build.into_iter().filter_map(|(key, value)| Some((key, json!(value?)))));

        let is_single_page =
            self.assets.as_ref().is_some_and(|assets| assets.not_found_handling == "single-page-application");
        let assets = [("directory", directory), ("fallback", is_single_page.then_some("index.html"))];
        let assets = assets.into_iter().filter_map(|(key, value)| Some((key, json!(value?))));
        let patterns = self.assets.as_ref().map(Assets::worker_first).filter(|patterns| !patterns.is_empty());
        text += &table("assets", assets.chain(patterns.map(|patterns| ("handler_first", json!(patterns)))));

        let strings = self.vars.iter().filter(|(_, value)| value.is_string());
        text += &table("env", strings.map(|(name, value)| (name.as_str(), value.clone())));
        text += &table("bindings", self.bindings().filter(|_| has_worker));
        for cron in self.triggers.crons.iter().filter(|_| has_worker) {
            text += &format!("\n[[triggers]]\ntype = \"cron\"\ncron_expression = {}\n", json!(crontab(cron)));
        }
        text
    }

    fn assets_directory(&self) -> Option<&str> {
        let directory = self.assets.as_ref().map(|assets| assets.directory.as_deref().unwrap_or(VITE_OUTPUT));
        directory.or(self.pages_build_output_dir.as_deref())
    }

    /// Returns the keys for migrations and secrets. Migrations apply to the first database.
    fn data(&self, dir: &Path) -> String {
        let mut text = String::new();
        if let Some(database) = self.d1_databases.first() {
            let migrations = database.migrations_dir.as_deref().unwrap_or("migrations");
            if files(&dir.join(migrations), "**/*.sql").next().is_some() {
                text += &format!("\nmigrations = {}\n", json!(migrations));
            } else {
                text += "\n# Create the tables with `migrations`, or once with `coracle sql APP < schema.sql`.\n";
            }
        }

        let examples =
            [".dev.vars", ".dev.vars.example"].map(|file| env_file::read(&dir.join(file)).unwrap_or_default());
        let local = BTreeSet::from_iter(examples.iter().flatten().map(|(name, _)| name));
        if !self.secrets.required.is_empty() {
            text += &format!("\n# Set each with `coracle secret set`.\nsecrets = {}\n", json!(self.secrets.required));
        } else if !local.is_empty() {
            text += "\n# From .dev.vars. List those without which a deployment must stop.\n";
            text += &format!("# secrets = {}\n", json!(local));
        }
        text
    }

    /// The first database and the first store are the app's `default`. The others are named after their bindings.
    fn bindings(&self) -> impl Iterator<Item = (&str, Value)> {
        let kinds = [("sqlite", &self.d1_databases), ("key_value", &self.kv_namespaces)];
        let stores = kinds.into_iter().flat_map(|(kind, bindings)| {
            bindings.iter().enumerate().map(move |(index, Binding { binding, .. })| {
                let name = if index == 0 { "default".to_owned() } else { binding.to_ascii_lowercase() };
                (binding.as_str(), json!({kind: name}))
            })
        });

        let assets =
            self.assets.iter().filter_map(|assets| Some((assets.binding.as_deref()?, json!({"assets": true}))));
        let values = self.vars.iter().filter(|(_, value)| !value.is_string() && !value.is_null());
        stores.chain(assets).chain(values.map(|(name, value)| (name.as_str(), json!({"json": value}))))
    }
}

/// Renumbers the weekdays of an expression. Cloudflare counts from Sunday as 1, and a crontab from 0.
fn crontab(expression: &str) -> String {
    let Some((head, weekdays)) = expression.trim_end().rsplit_once(' ') else { return expression.to_owned() };
    let mut result = format!("{head} ");
    for character in weekdays.chars() {
        // A step and an ordinal are no weekdays.
        let is_weekday = ('1'..='7').contains(&character) && result.ends_with([' ', ',', '-']);
        result.push(if is_weekday { char::from(character as u8 - 1) } else { character });
    }
    result
}

/// Formats a table, unless it has no entries.
fn table<'a>(name: &str, entries: impl Iterator<Item = (&'a str, Value)>) -> String {
    let lines: String = entries.map(|(key, value)| entry(key, &value) + "\n").collect();
    if lines.is_empty() { lines } else { format!("\n[{name}]\n{lines}") }
}

fn entry(key: &str, value: &Value) -> String {
    let is_bare = !key.is_empty() && key.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
    format!("{} = {}", if is_bare { key.to_owned() } else { json!(key).to_string() }, inline(value))
}

/// Formats a value as TOML, which has no null, so such an entry is left out.
fn inline(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(inline)).join(", ")),
        Value::Object(entries) => {
            let entries = entries.iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| entry(key, value));
            format!("{{ {} }}", Vec::from_iter(entries).join(", "))
        }
        scalar => scalar.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_weekdays_are_renumbered() {
        assert_eq!(crontab("1 2 3 4 1,7"), "1 2 3 4 0,6");
        assert_eq!(crontab("*/5 * * * 2-6/2"), "*/5 * * * 1-5/2");
        assert_eq!(crontab("0 0 * * 6#3"), "0 0 * * 5#3");
        assert_eq!(crontab("0 0 1 * MON"), "0 0 1 * MON");
    }
}
