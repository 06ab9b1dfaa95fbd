//! Names the keys and files of a Cloudflare project that have no effect here, or another one.

use std::path::Path;

use component_base::errors::printable;
use serde_json::Value;

use super::{Unread, Wrangler, crontab, generated::Generated};
use crate::{Progress, Reporter, Warning};

/// The keys of bindings and triggers that have no counterpart.
const UNSUPPORTED_KEYS: &str = "ai analytics_engine_datasets browser containers dispatch_namespaces durable_objects \
    hyperdrive images mtls_certificates queues r2_buckets ratelimits secrets_store_secrets send_email services site \
    unsafe vectorize version_metadata workflows";
/// These concern only Cloudflare's account, runtime or tools. A database's table of migrations is recognized by its columns.
const IRRELEVANT_KEYS: &str = "$schema account_id build.watch_dir compatibility_date compatibility_flags \
    d1_databases.database_name d1_databases.migrations_table d1_databases.preview_database_id d1_databases.remote dev \
    keep_vars kv_namespaces.preview_id kv_namespaces.remote logpush minify name node_compat observability placement \
    preview_urls send_metrics upload_source_maps workers_dev";

impl Wrangler {
    /// Lists the settings that have no effect, or another one.
    pub fn warnings(&self, dir: &Path) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.unread_keys().iter().map(|key| describe_unread(key)));
        for database in self.d1_databases.iter().skip(1).filter(|database| database.migrations_dir.is_some()) {
            warnings.push(format!(
                "the migrations of {} do not run, because it is not the first database",
                database.binding
            ));
        }

        if self.pages_build_output_dir.is_some() && dir.join("functions").is_dir() {
            warnings.push("the Pages Functions in `functions` do not run".into());
        }
        for cron in self.triggers.crons.iter().filter(|cron| crontab(cron) != **cron) {
            warnings
                .push(format!("Sunday is 0 in a crontab, so `controller.cron` for {cron:?} is {:?}", crontab(cron)));
        }
        warnings.iter().map(|warning| printable(warning)).collect()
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
        for key in self.wrangler.unread_keys() {
            if lists(UNSUPPORTED_KEYS, &key) && !reported.contains(&key) {
                reporter.report(Warning::Unsupported(describe_unread(&key)));
            }
        }
    }
}

fn describe_unread(key: &str) -> String {
    match key {
        "env" => "wrangler's `env` sections do not apply; `[environments]` in coracle.toml replaces them".to_owned(),
        "route" | "routes" => {
            format!("wrangler's `{key}` does not apply, nor does an Access policy; see `hosts` in coracle.toml")
        }
        _ if lists(UNSUPPORTED_KEYS, key) => {
            format!("wrangler's `{key}` is not supported, so code that uses it will fail")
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
        toml::from_str::<Wrangler>(text).unwrap().warnings(Path::new("/"))
    }

    #[test]
    fn bindings_without_a_counterpart_are_reported() {
        let text = "r2_buckets = [{ binding = 'A' }]\nqueues.producers = []\nobservability.enabled = true";
        assert_eq!(warnings(text), ["wrangler's `r2_buckets` is not supported, so code that uses it will fail"]);
    }

    #[test]
    fn unread_key_of_any_table_is_reported() {
        let text = "name = 'a'\nalias.a = 'b'\nassets.html_handling = 'none'\n\
            d1_databases = [{ binding = 'A', database_name = 'a', migrations_pattern = 'x/*.sql' }]";
        let expected = ["alias", "assets.html_handling", "d1_databases.migrations_pattern"];
        assert_eq!(warnings(text), expected.map(|key| format!("wrangler's `{key}` is not read")));
    }

    #[test]
    fn second_database_with_migrations_is_reported() {
        let text = "d1_databases = [{ binding = 'A' }, { binding = 'B', migrations_dir = 'b' }]";
        let warnings = warnings(text);
        assert!(warnings[0].starts_with("the migrations of B do not run"), "{warnings:?}");
    }
}
