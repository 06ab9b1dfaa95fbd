//! Rejects a Worker that would silently give other results than at Cloudflare.

use std::path::Path;

use super::{Binding, Wrangler};
use crate::{Error, file::FILE_NAME, manifests::WorkloadOptions, skipped};

/// Cloudflare's IDs have at least this many hexadecimal digits. Templates repeat a placeholder instead.
const ID_DIGITS: usize = 32;

impl Wrangler {
    /// Compares the configuration in `dir` with the `options` that the app runs with.
    ///
    /// # Errors
    /// Fails if bindings that share data at Cloudflare would not, or if a part has no effect and `build.skip` lacks it.
    pub fn check(&self, dir: &Path, options: &WorkloadOptions) -> Result<(), Error> {
        for (first, second) in aliases(&self.d1_databases).chain(aliases(&self.kv_namespaces)) {
            if options.bindings.get(first).zip(options.bindings.get(second)).is_some_and(|(one, other)| one != other) {
                let reason = format!(
                    "wrangler's bindings {first} and {second} have one ID, but would get separate data; give them one name in \
                     `[bindings]` of {FILE_NAME}, or to keep them separate, delete an ID"
                );
                return Err(Error::configuration(dir, reason));
            }
        }

        skipped::check(self.skipped(dir), &options.skip)
    }
}

/// Returns the names of the bindings that refer to the same data at Cloudflare.
fn aliases(bindings: &[Binding]) -> impl Iterator<Item = (&str, &str)> {
    let is_real = |id: &&String| id.chars().filter(char::is_ascii_hexdigit).count() >= ID_DIGITS;
    bindings.iter().enumerate().filter_map(move |(index, second)| {
        let id = second.id.as_ref().filter(is_real)?;
        let first = bindings[..index].iter().find(|first| first.id.as_ref() == Some(id))?;
        Some((first.binding.as_str(), second.binding.as_str()))
    })
}

#[cfg(test)]
mod tests {
    use crate::{Overrides, Pipeline, Reporter, detect::Sources};

    fn plan(config: &str, project_file: &str) -> Result<(), String> {
        let config = format!("main = 'a.js'\n{config}");
        let project_file = format!("name = 'shop'\n{project_file}");
        let (_, dir) = Sources::of(&[("wrangler.toml", &config), ("coracle.toml", &project_file), ("a.js", "")]);
        let overrides = Overrides { path: Some(dir.path().into()), ..Overrides::default() };
        Pipeline::new(overrides, String::new, Reporter::new(drop)).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn bindings_with_one_id_need_one_name() {
        let config =
            |id| format!("kv_namespaces = [{{ binding = 'A', id = '{id}' }}, {{ binding = 'B', id = '{id}' }}]");
        let shared = config("0f2ac74b498b48028cb68387c421e279");

        assert!(plan(&shared, "").unwrap_err().contains("A and B have one ID"));
        assert_eq!(plan(&shared, "bindings.B.key_value = 'default'"), Ok(()));
        assert_eq!(plan(&config("<YOUR_ID>"), ""), Ok(()));
    }

    #[test]
    fn setting_without_an_effect_needs_an_entry_in_skip() {
        let config = "routes = ['shop.example/api/*']\ndefine.STRICT = 'true'\nenv.production.vars.LOGIN = 'on'";

        let error = plan(config, "build.skip = ['define']").unwrap_err();
        assert!(error.contains(r#"add "env", "routes" to `build.skip`"#), "{error}");
        assert_eq!(plan(config, "build.skip = ['define', 'env', 'routes']"), Ok(()));
    }
}
