//! Translates the configuration of a Cloudflare Worker into the keys of a project file.

mod conflicts;
pub mod generated;
mod restrictions;
mod unread;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::files;
use crate::{Error, detect::read_package, file::line_number};

/// In wrangler's order of precedence.
pub const FILE_NAMES: [&str; 3] = ["wrangler.json", "wrangler.jsonc", "wrangler.toml"];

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
    /// Whether another configuration has the app's first database or store.
    #[serde(skip)]
    is_secondary: bool,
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
    pub fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = FILE_NAMES.iter().map(|name| dir.join(name)).find(|path| path.exists());
        path.map(|path| Self::read_file(&path)).transpose()
    }

    fn read_file(path: &Path) -> Result<Self, Error> {
        let text = fs_utils::text::read(path).map_err(Error::file(path))?;
        let parsed = if path.extension().is_some_and(|extension| extension == "toml") {
            toml::from_str(&text).map_err(|error| {
                let line = line_number(&text, error.span().unwrap_or_default().start);
                format!("line {line}: {}", error.message())
            })
        } else {
            jsonc_parser::parse_to_serde_value(&text, &jsonc_parser::ParseOptions::default())
                .map_err(|error| error.to_string())
        };
        parsed.map_err(|reason| Error::configuration(path, reason))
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

        let command = self.build.command.as_deref().filter(|command| !command.is_empty());
        let command = command.or_else(|| self.needs_build_script(dir).then_some("npm run build"));
        let build = [("command", command), ("entry", self.main.as_deref())];
        text += &table("build", build.into_iter().filter_map(|(key, value)| Some((key, json!(value?)))));

        if let Some(directory) = directory {
            let is_single_page =
                self.assets.as_ref().is_some_and(|assets| assets.not_found_handling == "single-page-application");
            let patterns = self.assets.as_ref().map(Assets::worker_first).filter(|patterns| !patterns.is_empty());
            let assets = [
                Some(("directory", json!(directory))),
                is_single_page.then(|| ("fallback", json!("index.html"))),
                patterns.map(|patterns| ("handler_first", json!(patterns))),
            ];
            text += &table("assets", assets.into_iter().flatten());
        }

        let strings = self.vars.iter().filter(|(_, value)| value.is_string());
        text += &table("env", strings.map(|(name, value)| (name.as_str(), value.clone())));
        text += &table("bindings", self.bindings().filter(|_| has_worker));
        for cron in self.triggers.crons.iter().filter(|_| has_worker) {
            text += &format!("\n[[triggers]]\ntype = \"cron\"\ncron_expression = {}\n", json!(crontab(cron)));
        }
        text
    }

    /// Whether the package's `build` script is a part of a deployment. Beside a plain Worker, it only checks types or calls wrangler.
    fn needs_build_script(&self, dir: &Path) -> bool {
        let package = read_package(dir).unwrap_or_default();
        let Some(script) = package["scripts"]["build"].as_str() else { return false };
        let bundles_with_wrangler = script.split("wrangler ").skip(1).any(|rest| !rest.starts_with("types"));
        let has_plain_main = self.main.as_ref().is_some_and(|main| dir.join(main).is_file() && !is_output(main));
        !bundles_with_wrangler && (!has_plain_main || self.assets.is_some() || generated::is_expected(dir))
    }

    fn assets_directory(&self) -> Option<&str> {
        self.assets.as_ref().and_then(|assets| assets.directory.as_deref()).or(self.pages_build_output_dir.as_deref())
    }

    /// Returns the keys for migrations and secrets. Migrations apply to the first database.
    fn data(&self, dir: &Path) -> String {
        let mut text = String::new();
        if let Some(database) = self.d1_databases.first().filter(|database| !database.is_secondary) {
            let migrations = database.migrations_dir.as_deref().unwrap_or("migrations");
            if files(&dir.join(migrations), "**/*.sql").next().is_some() {
                text += &format!("\nmigrations = {}\n", json!(migrations));
            } else {
                text += "\n# Create the tables with `migrations`, or once with `coracle sql APP < schema.sql`.\n";
            }
        }

        let examples = [".dev.vars", ".dev.vars.example"]
            .map(|file| fs_utils::env_file::read(&dir.join(file)).unwrap_or_default());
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
            bindings.iter().enumerate().map(move |(index, Binding { binding, is_secondary, .. })| {
                let name =
                    if index == 0 && !is_secondary { "default".to_owned() } else { binding.to_ascii_lowercase() };
                (binding.as_str(), json!({kind: name}))
            })
        });

        let assets =
            self.assets.iter().filter_map(|assets| Some((assets.binding.as_deref()?, json!({"assets": true}))));
        let values = self.vars.iter().filter(|(_, value)| !value.is_string() && !value.is_null());
        stores.chain(assets).chain(values.map(|(name, value)| (name.as_str(), json!({"json": value}))))
    }
}

/// Whether a module is in a directory to which builds usually write. A second deployment must not take it for a source.
fn is_output(module: &str) -> bool {
    let top = module.trim_start_matches("./").split_once('/').map_or("", |(top, _)| top);
    ["build", "dist", "out"].contains(&top) || (top.starts_with('.') && top != "..")
}

/// Maps the triggers' expressions to those that the Worker in `dir` expects in `controller.cron`.
pub fn cron_labels(dir: &Path) -> BTreeMap<String, String> {
    // The plan has reported an invalid configuration, if it uses that.
    let generated = generated::Generated::read(dir).ok().flatten().map(|generated| generated.wrangler);
    let configurations = Wrangler::read(dir).ok().flatten().into_iter().chain(generated);
    configurations.flat_map(|wrangler| wrangler.triggers.crons).map(|cron| (crontab(&cron), cron)).collect()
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

    #[test]
    fn renumbered_expression_keeps_its_label() {
        let (_, dir) = crate::detect::Sources::of(&[("wrangler.toml", "triggers.crons = ['0 3 * * 2']")]);

        assert_eq!(cron_labels(dir.path()), BTreeMap::from([("0 3 * * 1".to_owned(), "0 3 * * 2".to_owned())]));
    }
}
