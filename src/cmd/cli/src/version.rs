//! `coracle version`.

use clap::Args;
use client::{CliError, output::print_line};

/// The Coracle version, which the API server also reports.
pub const VERSION: &str = apimachinery::VERSION;

/// Arguments of `coracle version`.
#[derive(Debug, Args)]
pub struct Version {
    /// Output format. Defaults to plain text
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl Version {
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self.output {
            Some(_) => print_line(&serde_json::json!({ "version": VERSION }).to_string()),
            None => print_line(&format!("coracle {VERSION}")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Installed binaries compare versions with `Ord` of `semver::Version`, which includes the build metadata.
    #[test]
    fn version_orders_after_earlier_releases_and_by_cargo_version() {
        let prefix = VERSION.strip_suffix(env!("CARGO_PKG_VERSION")).expect("the version ends with Cargo's");
        let releases = ["0.1.0", "0.1.9", "0.1.10", "0.2.0", "0.10.0", "1.0.0"].map(|cargo| format!("{prefix}{cargo}"));

        let all = ["v1.36.0+coracle.1"].into_iter().chain(releases.iter().map(String::as_str));
        let parsed: Vec<upgrade::Version> = all.map(|text| text[1..].parse().expect("a semantic version")).collect();
        assert!(parsed.is_sorted_by(|earlier, later| earlier < later), "{parsed:?}");
        assert!(upgrade::running_version() > parsed[0] && upgrade::running_version().pre.is_empty());
    }
}
