//! The `nemesis` command line.
//!
//! It runs three `coracle up` hosts and one agent without privileges, so they have the userspace datapath and only Wasm Pods.
//!
//! ```text
//! nemesis --minutes 60                              # all faults and outages
//! nemesis --minutes 5 --seed 7 --faults kill,pause
//! nemesis --rolling --next-binary OTHER             # upgrade and rollback; no request may fail
//! nemesis --messages --minutes 3                    # MQTT triggers instead of bank transfers; every disruption once
//! ```
//!
//! The first line of output reproduces the faults and operations, but not their timing. A failed run keeps its histories and logs, where
//! `NEMESIS` marks each fault. Pass `--no-bank` if `--next-binary` has no replicated SQLite. Only `power-cuts` loses unsynced writes.

use std::{
    io,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, TryFromFloatSecsError},
};

use clap::{Parser, ValueEnum};
use nemesis::{
    faults::{Fault, names, weighted},
    machines::namespaces,
    outage::Outage,
    run::{Options, Plan, print_line, run},
};
use tokio::signal::unix::{SignalKind, signal};

/// Each failover needs a recovery, which takes time from the random faults.
const DEFAULT_FAILOVERS: usize = 2;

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
    /// Comma-separated outages at the end of each round [default: all, or none with --faults, --failovers or --rolling]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "OUTAGES")]
    outages: Vec<Outage>,
    /// Hosts to lose in each round, one at a time, to measure how long the bank's writes stall; 6 cover every kind
    /// [default: 2, or 0 with --faults, --outages or --rolling]
    #[arg(long, value_name = "COUNT")]
    failovers: Option<usize>,
    /// Do not run the bank on replicated SQLite, for example with a --next-binary that predates it
    #[arg(long, conflicts_with = "failovers")]
    no_bank: bool,
    /// Instead of the bank, send MQTT messages to apps that must store them all. Adds broker restarts, updates, drains,
    /// scaling to zero, a failing handler and one long loss of the quorum
    #[arg(long, conflicts_with_all = ["failovers", "no_bank", "rolling"])]
    messages: bool,
    /// Path to the broker for --messages
    #[arg(long, default_value = ".tools/bin/mosquitto", value_name = "FILE")]
    mosquitto: PathBuf,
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

/// The reason that a run has no verdict.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0} not found: run `cargo build --workspace`")]
    NoBinary(PathBuf),
    #[error("{0} not found: run `make guests`, or pass --guests")]
    NoGuests(PathBuf),
    #[error("{0} not found: run `scripts/setup.sh test`, or pass --mosquitto")]
    NoMosquitto(PathBuf),
    #[error("--messages measures the memory of an agent's runtime: pass --nodes 1 or more")]
    NoAgent,
    #[error("--minutes: {0}")]
    Minutes(#[source] TryFromFloatSecsError),
    #[error("interrupted")]
    Interrupted,
}

impl Arguments {
    fn has_default_schedule(&self) -> bool {
        self.outages.is_empty() && self.faults.is_empty() && self.failovers.is_none() && !self.rolling
    }

    fn outages(&self) -> Vec<Outage> {
        if self.has_default_schedule() { Outage::value_variants().to_vec() } else { self.outages.clone() }
    }

    fn failovers(&self) -> usize {
        if self.has_default_schedule() { DEFAULT_FAILOVERS } else { self.failovers.unwrap_or_default() }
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
        if self.messages {
            words.push("--messages".to_owned());
        } else if self.no_bank {
            words.push("--no-bank".to_owned());
        } else {
            words.push(format!("--failovers {}", self.failovers()));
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

fn try_main(arguments: &Arguments, seed: u64) -> Result<bool, RunError> {
    if !namespaces::inside() {
        // With a handler installed, Ctrl-C stops only the sandboxed process, which cleans up first.
        let runtime = tokio::runtime::Runtime::new()?;
        let _context = runtime.enter();
        let _sigint = signal(SignalKind::interrupt())?;
        let forwarded = std::env::args_os().skip(1).chain(["--seed".into(), seed.to_string().into()]);
        // Do not pass `--seed` twice.
        let forwarded: Vec<_> =
            if arguments.seed.is_some() { std::env::args_os().skip(1).collect() } else { forwarded.collect() };
        return Ok(namespaces::run_inside(forwarded)?.success());
    }

    let command_line = arguments.command_line(seed);
    print_line(&command_line);
    let sibling = |name: &str| std::env::current_exe().map(|own| own.with_file_name(name));
    let binary = arguments.binary.clone().map_or_else(|| sibling("coracle"), Ok)?;
    if !binary.exists() {
        return Err(RunError::NoBinary(binary));
    }

    let has_nodes = arguments.nodes > 0 || !arguments.dedicated_servers;
    if has_nodes && !arguments.guests.is_dir() {
        return Err(RunError::NoGuests(arguments.guests.clone()));
    }

    if arguments.messages && !arguments.mosquitto.exists() {
        return Err(RunError::NoMosquitto(arguments.mosquitto.clone()));
    }
    if arguments.messages && arguments.nodes == 0 {
        return Err(RunError::NoAgent);
    }

    let duration = Duration::try_from_secs_f64(arguments.minutes * 60.0).map_err(RunError::Minutes)?;
    let plan = if arguments.rolling { Plan::Rolling } else { Plan::Random(weighted(&arguments.faults), duration) };
    let options = Options {
        binary,
        next_binary: arguments.next_binary.clone(),
        guests: arguments.guests.clone(),
        whole_nodes: !arguments.dedicated_servers,
        agents: arguments.nodes,
        plan,
        outages: arguments.outages(),
        has_bank: !arguments.no_bank && !arguments.messages,
        mosquitto: arguments.messages.then(|| arguments.mosquitto.clone()),
        failovers: arguments.failovers(),
        seed,
    };
    let interrupted = async {
        // If no handler can be installed, SIGINT keeps its default action and terminates the process.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending().await
        }
    };

    match run(&options, interrupted) {
        Ok(None) => Err(RunError::Interrupted),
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
