//! `coracle init`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use cli_base::output::print_hint;
use project::{
    file::{FILE_NAME, settings::BuildTarget},
    values,
};

use crate::{ClientError, events};

/// Arguments of `coracle init`.
#[derive(Debug, Args)]
pub struct Init {
    /// Directory of the project
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// Name of the app. Defaults to the name that `coracle run` gives it
    #[arg(long, value_parser = values::app_name)]
    name: Option<String>,
    /// What to build the project into. Defaults to wasm if the project can run there
    #[arg(long)]
    target: Option<Target>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Target {
    Wasm,
    Linux,
}

impl Init {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), ClientError> {
        let Self { directory, name, target } = self;
        let target = target.map(|target| match target {
            Target::Wasm => BuildTarget::Wasm,
            Target::Linux => BuildTarget::Linux,
        });
        let text = project::init::create_file(&directory, name, target, &events::build_reporter()).await?;

        print_hint(&format!("Created {}:\n\n{text}", directory.join(FILE_NAME).display()));
        print_hint("If the app is deployed already, add the flags of its last run, including --name and --namespace.");
        print_hint(&format!("Review the file, and deploy the app with:\n  coracle deploy {}", directory.display()));
        Ok(())
    }
}
