//! `coracle version`.

use clap::Args;

use crate::{CliError, context::print_line};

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
