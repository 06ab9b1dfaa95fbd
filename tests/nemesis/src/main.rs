//! The `nemesis` command line.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use nemesis::{
    faults::{Fault, names, weighted},
    machines::namespaces,
    run::{Options, Plan, print_line, run},
};
use tokio::signal::unix::{SignalKind, signal};

/// Inject faults into a three-server cluster in network namespaces and check the clients' history for consistency
#[derive(Debug, Parser)]
#[command(name = "nemesis")]
struct Arguments {
    /// How long to inject faults, in minutes
    #[arg(long, default_value_t = 1.0, value_name = "MINUTES")]
    minutes: f64,
    /// Seed for the faults and the workload [default: random]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Comma-separated faults to inject [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FAULTS")]
    faults: Vec<Fault>,
    /// Number of nodes that run Pods
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    nodes: usize,
    /// Instead of injecting faults, do two rolling restarts; no request may fail for clients that retry like client-go
    #[arg(long, conflicts_with_all = ["minutes", "faults"])]
    rolling: bool,
    /// Path to the `coracle` binary [default: next to this binary]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Second `coracle` binary for mixed-version tests; each server switches binaries whenever it restarts
    #[arg(long, value_name = "FILE")]
    next_binary: Option<PathBuf>,
}

#[expect(clippy::disallowed_methods, reason = "picks the seed")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seed = arguments.seed.unwrap_or_else(rand::random);
    match try_main(&arguments, seed) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(cause) => {
            print_line(&format!("nemesis: {cause}"));
            ExitCode::FAILURE
        }
    }
}

fn try_main(arguments: &Arguments, seed: u64) -> Result<bool, String> {
    if !namespaces::inside() {
        // With a handler installed, Ctrl-C stops only the sandboxed process, which cleans up first.
        let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
        let _context = runtime.enter();
        let _sigint = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
        let forwarded = std::env::args_os().skip(1).chain(["--seed".into(), seed.to_string().into()]);
        // Do not pass `--seed` twice.
        let forwarded: Vec<_> =
            if arguments.seed.is_some() { std::env::args_os().skip(1).collect() } else { forwarded.collect() };
        return namespaces::run_inside(forwarded).map(|status| status.success()).map_err(|error| error.to_string());
    }

    let faults = weighted(&arguments.faults);
    let plan_flags = if arguments.rolling {
        "--rolling".to_owned()
    } else {
        format!("--minutes {} --faults {}", arguments.minutes, names(&faults))
    };

    let next = arguments.next_binary.as_ref().map(|next| format!(" --next-binary {}", next.display()));
    let command_line =
        format!("nemesis {plan_flags} --seed {seed} --nodes {}{}", arguments.nodes, next.unwrap_or_default());
    print_line(&command_line);
    let sibling =
        |name: &str| std::env::current_exe().map(|own| own.with_file_name(name)).map_err(|error| error.to_string());
    let binary = arguments.binary.clone().map_or_else(|| sibling("coracle"), Ok)?;
    if !binary.exists() {
        return Err(format!("{} not found: run `cargo build --workspace`", binary.display()));
    }

    let guest =
        PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../wasm-examples/target/guests/hello-http.wasm"));
    if arguments.nodes > 0 && !guest.exists() {
        return Err(format!("{} not found: run `make guests` or pass --nodes 0", guest.display()));
    }

    let duration =
        Duration::try_from_secs_f64(arguments.minutes * 60.0).map_err(|error| format!("--minutes: {error}"))?;
    let plan = if arguments.rolling { Plan::Rolling } else { Plan::Random(faults, duration) };
    let next_binary = arguments.next_binary.clone();
    let options = Options { binary, next_binary, guest: Some(guest), nodes: arguments.nodes, plan, seed };
    let interrupted = async {
        // If no handler can be installed, SIGINT keeps its default action and terminates the process.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending().await
        }
    };

    match run(&options, interrupted) {
        Ok(None) => Err("interrupted".to_owned()),
        Ok(Some(summary)) => {
            print_line(&summary.text());
            Ok(true)
        }
        Err(failure) => {
            print_line(&format!("FAILED:\n{}\nto reproduce (timing will differ): {command_line}", failure.text()));
            Ok(false)
        }
    }
}
