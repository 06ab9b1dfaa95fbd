//! The `nemesis` command line.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, ValueEnum};
use nemesis::{
    faults::{Fault, names, weighted},
    machines::namespaces,
    outage::Outage,
    run::{Options, Plan, print_line, run},
};
use tokio::signal::unix::{SignalKind, signal};

/// Inject faults into a three-server cluster in network namespaces, and check its consistency and availability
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
    /// Comma-separated outages at the end of each round [default: all, or none with --faults or --rolling]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "OUTAGES")]
    outages: Vec<Outage>,
    /// Run `coracle server` instead of `coracle up` on the servers, so that they run no Pods
    #[arg(long)]
    dedicated_servers: bool,
    /// Number of further nodes, which run only an agent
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
    /// Directory with the guests that `make guests` builds
    #[arg(long, default_value = "wasm-examples/target/guests", value_name = "DIR")]
    guests: PathBuf,
}

impl Arguments {
    fn outages(&self) -> Vec<Outage> {
        let is_default = self.outages.is_empty() && self.faults.is_empty() && !self.rolling;
        if is_default { Outage::value_variants().to_vec() } else { self.outages.clone() }
    }

    /// Returns the command that reproduces the run.
    fn command_line(&self, seed: u64) -> String {
        let mut words = vec!["nemesis".to_owned()];
        if self.rolling {
            words.push("--rolling".to_owned());
        } else {
            words.push(format!("--minutes {} --faults {}", self.minutes, names(&weighted(&self.faults))));
        }

        let outages: Vec<String> = self.outages().iter().map(Outage::to_string).collect();
        if !outages.is_empty() {
            words.push(format!("--outages {}", outages.join(",")));
        }
        words.push(format!("--seed {seed} --nodes {}", self.nodes));
        if self.dedicated_servers {
            words.push("--dedicated-servers".to_owned());
        }
        words.extend(self.next_binary.iter().map(|next| format!("--next-binary {}", next.display())));
        words.join(" ")
    }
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

    let command_line = arguments.command_line(seed);
    print_line(&command_line);
    let sibling =
        |name: &str| std::env::current_exe().map(|own| own.with_file_name(name)).map_err(|error| error.to_string());
    let binary = arguments.binary.clone().map_or_else(|| sibling("coracle"), Ok)?;
    if !binary.exists() {
        return Err(format!("{} not found: run `cargo build --workspace`", binary.display()));
    }

    let has_nodes = arguments.nodes > 0 || !arguments.dedicated_servers;
    if has_nodes && !arguments.guests.is_dir() {
        return Err(format!("{} not found: run `make guests`, or pass --guests", arguments.guests.display()));
    }

    let duration =
        Duration::try_from_secs_f64(arguments.minutes * 60.0).map_err(|error| format!("--minutes: {error}"))?;
    let plan = if arguments.rolling { Plan::Rolling } else { Plan::Random(weighted(&arguments.faults), duration) };
    let options = Options {
        binary,
        next_binary: arguments.next_binary.clone(),
        guests: arguments.guests.clone(),
        whole_nodes: !arguments.dedicated_servers,
        agents: arguments.nodes,
        plan,
        outages: arguments.outages(),
        seed,
    };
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
