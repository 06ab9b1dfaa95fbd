//! Names the keys and files of a Cloudflare project that have no effect here.

use std::path::Path;

use component_base::errors::printable;
use serde_json::Value;

use super::{Unread, Wrangler, generated::Generated};
use crate::{Progress, Reporter, Warning, skipped::Skipped};

/// The keys of bindings and triggers that have no counterpart. Code that uses one throws an exception.
const UNSUPPORTED_KEYS: &str = "ai analytics_engine_datasets browser containers dispatch_namespaces durable_objects \
    hyperdrive images migrations mtls_certificates queues r2_buckets ratelimits secrets_store_secrets send_email services site \
    unsafe vectorize version_metadata workflows";
/// These concern only Cloudflare's account, runtime or tools. A database's table of migrations is recognized by its columns.
const IRRELEVANT_KEYS: &str = "$schema account_id build.watch_dir compatibility_date compatibility_flags \
    d1_databases.database_name d1_databases.migrations_table d1_databases.preview_database_id d1_databases.remote dev \
    keep_names keep_vars kv_namespaces.preview_id kv_namespaces.remote limits logpush minify name no_bundle node_compat \
    observability placement preview_urls send_metrics tail_consumers upload_source_maps workers_dev";
const PAGES_FUNCTIONS: &str = "functions";

impl Wrangler {
    /// Lists the settings whose absence makes the app fail visibly.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.unsupported_keys().map(|key| describe_unsupported(&key)));
        for database in self.d1_databases.iter().skip(1).filter(|database| database.migrations_dir.is_some()) {
            warnings.push(format!(
                "the migrations of {} do not run, because it is not the first database",
                database.binding
            ));
        }
        warnings.iter().map(|warning| printable(warning)).collect()
    }

    /// Lists the other parts of the project in `dir` that have no effect. The app would behave differently without an error.
    pub fn skipped(&self, dir: &Path) -> Vec<Skipped> {
        let keys = self.unread_keys().into_iter().filter(|key| !lists(UNSUPPORTED_KEYS, key));
        let mut skipped = Vec::from_iter(keys.map(|key| Skipped { problem: describe_skipped(&key), name: key }));
        if self.pages_build_output_dir.is_some() && dir.join(PAGES_FUNCTIONS).is_dir() {
            let problem = format!("the Pages Functions in `{PAGES_FUNCTIONS}` do not run");
            skipped.push(Skipped { name: PAGES_FUNCTIONS.to_owned(), problem });
        }
        skipped
    }

    fn unsupported_keys(&self) -> impl Iterator<Item = String> {
        self.unread_keys().into_iter().filter(|key| lists(UNSUPPORTED_KEYS, key))
    }

    /// Returns the paths of the keys that are set and matter, such as `assets.html_handling`.
    fn unread_keys(&self) -> Vec<String> {
        let mut tables: Vec<(&str, &Unread)> =
            vec![("", &self.others), ("build.", &self.build.others), ("triggers.", &self.triggers.others)];
        tables.extend(self.assets.iter().map(|assets| ("assets.", &assets.others)));
        tables.extend(self.d1_databases.iter().map(|database| ("d1_databases.", &database.others)));
        tables.extend(self.kv_namespaces.iter().map(|namespace| ("kv_namespaces.", &namespace.others)));

        let mut keys = Vec::new();
        for (prefix, table) in tables {
            keys.extend(table.iter().filter(|(_, value)| has_content(value)).map(|(key, _)| format!("{prefix}{key}")));
        }
        keys.retain(|key| !lists(IRRELEVANT_KEYS, key));
        keys.dedup();
        keys
    }
}

impl Generated {
    /// Names the configuration, and warns of the unsupported bindings that the build has added. Its other unread keys are
    /// wrangler's defaults.
    pub fn report(&self, reporter: &Reporter) {
        reporter.report(Progress::GeneratedConfiguration(self.path.clone()));

        let reported = self.source.unread_keys();
        for key in self.wrangler.unsupported_keys().filter(|key| !reported.contains(key)) {
            reporter.report(Warning::Unsupported(describe_unsupported(&key)));
        }
    }
}

fn describe_unsupported(key: &str) -> String {
    format!("wrangler's `{key}` is not supported, so code that uses it will fail")
}

fn describe_skipped(key: &str) -> String {
    match key {
        "env" => "wrangler's `env` sections do not apply; `[environments]` in coracle.toml replaces them".to_owned(),
        "route" | "routes" => {
            format!("wrangler's `{key}` does not apply, nor does an Access policy; see `hosts` in coracle.toml")
        }
        _ => format!("wrangler's `{key}` is not read"),
    }
}

fn lists(keys: &str, key: &str) -> bool {
    keys.split_whitespace().any(|listed| listed == key)
}

/// Whether a section declares anything, unlike `[]` or `{"bindings": []}`.
fn has_content(value: &Value) -> bool {
    match value {
        Value::Array(items) => !items.is_empty(),
        Value::Object(entries) => entries.values().any(has_content),
        other => !other.is_null(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(text: &str) -> Vec<String> {
        toml::from_str::<Wrangler>(text).unwrap().warnings()
    }

    #[test]
    fn bindings_without_a_counterpart_are_reported() {
        let text = "r2_buckets = [{ binding = 'A' }]\nqueues.producers = []\nobservability.enabled = true";
        assert_eq!(warnings(text), ["wrangler's `r2_buckets` is not supported, so code that uses it will fail"]);
    }

    #[test]
    fn unread_key_of_any_table_and_pages_functions_are_skipped() {
        let text = "name = 'a'\nalias.a = 'b'\nassets.html_handling = 'none'\npages_build_output_dir = 'dist'\n\
            r2_buckets = [{ binding = 'B' }]\n\
            d1_databases = [{ binding = 'A', database_name = 'a', migrations_pattern = 'x/*.sql' }]";
        let (_, dir) = crate::detect::Sources::of(&[("functions/admin.js", "")]);

        let skipped = toml::from_str::<Wrangler>(text).unwrap().skipped(dir.path());

        let names = Vec::from_iter(skipped.into_iter().map(|part| part.name));
        assert_eq!(names, ["alias", "assets.html_handling", "d1_databases.migrations_pattern", "functions"]);
    }

    #[test]
    fn second_database_with_migrations_is_reported() {
        let text = "d1_databases = [{ binding = 'A' }, { binding = 'B', migrations_dir = 'b' }]";
        let warnings = warnings(text);
        assert!(warnings[0].starts_with("the migrations of B do not run"), "{warnings:?}");
    }
}
