//! Tests of the objects that result from the flags of `coracle run`.

mod manifests;
mod plan;
mod removals;

use clap::Parser;
use project::{Overrides, WorkloadOptions};

use super::Run;

fn parse_workload(arguments: &[&str]) -> WorkloadOptions {
    parse(arguments).workload
}

fn parse(arguments: &[&str]) -> Overrides {
    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        run: Run,
    }

    TestCli::parse_from([&["run"], arguments].concat()).run.overrides()
}
