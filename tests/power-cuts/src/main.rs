//! The `power-cuts` command line. See the library's documentation for the design.
//!
//! It needs `/dev/fuse`.
//!
//! ```text
//! power-cuts --seed 1 --life 12                       # reproduce a failure
//! power-cuts --cuts 50 --forget-fsync                 # the checker must report losses
//! power-cuts --bank --cuts 100 --cuts-per-life 10     # three servers under replicated SQLite
//! power-cuts --local                                  # a SQLite file on a volume
//! ```

#![forbid(unsafe_code)]

use std::{env, ffi::OsString, io, path::PathBuf, process::ExitCode, time::Instant};

use clap::{Parser, Subcommand};
use nemesis::machines::namespaces;
use power_cuts::{Plan, Tally, WriterConfig, bank, local, process, run_life, server, write};

/// One life in this many tests the whole server instead of the store.
const SERVERS_EVERY: u64 = 10;

/// Simulate power cuts under the store and the whole server, and check that no acknowledged write is lost
#[derive(Debug, Parser)]
#[command(name = "power-cuts")]
struct Arguments {
    #[command(subcommand)]
    command: Option<InternalCommand>,
    /// Total number of power cuts
    #[arg(long, default_value_t = 1000)]
    cuts: u64,
    /// Seed for all random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of cuts per life (a sequence of restarts on one disk)
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u64).range(1..))]
    cuts_per_life: u64,
    /// Run only the life with this index, to reproduce a failure
    #[arg(long)]
    life: Option<u64>,
    /// Make fsync a no-op, to verify that lost writes are detected
    #[arg(long)]
    forget_fsync: bool,
    /// Path to the `coracle` binary [default: next to this binary]
    #[arg(long)]
    coracle: Option<PathBuf>,
    /// Path to the `kubectl` binary
    #[arg(long, default_value = "kubectl")]
    kubectl: PathBuf,
    /// Test only the store
    #[arg(long, conflicts_with = "only_servers")]
    no_servers: bool,
    /// Test only the whole server
    #[arg(long)]
    only_servers: bool,
    /// Test bank transfers on replicated SQLite instead, with three servers and three nodes
    #[arg(long, conflicts_with_all = ["no_servers", "only_servers"])]
    bank: bool,
    /// Test bank transfers on a local SQLite file instead
    #[arg(long, conflicts_with_all = ["no_servers", "only_servers", "bank"])]
    local: bool,
    /// Directory with the guests that `make guests` builds
    #[arg(long, default_value = "wasm-examples/target/guests")]
    guests: PathBuf,
}

#[derive(Debug, Subcommand)]
enum InternalCommand {
    /// Run the writer process (internal)
    #[command(hide = true)]
    Write {
        /// The writer's configuration, as JSON
        orders: String,
    },
}

#[expect(clippy::print_stderr, reason = "a CLI reports errors on stderr")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(InternalCommand::Write { orders }) = &arguments.command {
        let written = serde_json::from_str(orders).map_err(|error| error.to_string());
        let written = written.and_then(|orders: WriterConfig| write(&orders).map_err(|error| error.to_string()));
        return written.map_or_else(
            |error| {
                eprintln!("{error}");
                ExitCode::FAILURE
            },
            |()| ExitCode::SUCCESS,
        );
    }

    if arguments.bank && !namespaces::inside() {
        return match namespaces::run_inside(env::args_os().skip(1)) {
            Ok(status) if status.success() => ExitCode::SUCCESS,
            Ok(_) => ExitCode::FAILURE,
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        };
    }
    if !arguments.bank && !process::inside() {
        eprintln!(
            "failed to enter a mount namespace: {}",
            process::obstacle().unwrap_or_else(|| process::enter().to_string())
        );
        return ExitCode::FAILURE;
    }
    arguments.run()
}

/// Builds the command that re-executes this binary as the writer process.
fn writer(orders: &WriterConfig) -> io::Result<std::process::Command> {
    let mut command = std::process::Command::new(env::current_exe()?);
    command.arg("write").arg(OsString::from(serde_json::to_string(orders)?));
    Ok(command)
}

impl Arguments {
    #[expect(clippy::print_stdout, clippy::print_stderr, reason = "the report is the CLI's output")]
    fn run(&self) -> ExitCode {
        let started = Instant::now();
        let mut total = Tally::default();
        let mut failures = 0;
        for life in self.life.map_or(0..=u64::MAX, |life| life..=life) {
            // Kills do not count as cuts. A failed life counts in full, so that the loop terminates.
            if total.cuts + failures * self.cuts_per_life >= self.cuts {
                break;
            }

            let is_server = self.only_servers || (!self.no_servers && life % SERVERS_EVERY == SERVERS_EVERY - 1);
            let (target, result) = if self.bank {
                ("bank", bank::run_life(&self.bank(life)))
            } else if self.local {
                ("local", local::run_life(&self.local(life)))
            } else if is_server {
                ("server", server::run_life(&self.server(life)))
            } else {
                ("store", run_life(&self.store(life)))
            };
            match result {
                Ok(tally) => {
                    total.add(tally);
                    println!("life {life} ({target}): {tally:?}");
                }
                Err(failure) => {
                    failures += 1;
                    let fsync_flag = if self.forget_fsync { " --forget-fsync" } else { "" };
                    let servers = if self.only_servers { " --only-servers" } else { "" };
                    let bank = if self.bank { " --bank" } else { "" };
                    let local = if self.local { " --local" } else { "" };
                    eprintln!("FAILED ({target}) {failure}{fsync_flag}{servers}{bank}{local}");
                }
            }
        }

        println!("{failures} failures in {:?}: {total:?}", started.elapsed());
        if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn store(&self, life: u64) -> Plan {
        let seed = self.seed;
        let cuts = self.cuts_per_life;
        let ignore_fsync = self.forget_fsync;
        Plan { seed, life, cuts, ignore_fsync, process: writer }
    }

    fn server(&self, life: u64) -> server::Plan {
        let coracle = self.coracle();
        server::Plan { seed: self.seed, life, cuts: self.cuts_per_life, coracle, kubectl: self.kubectl.clone() }
    }

    fn bank(&self, life: u64) -> bank::Plan {
        bank::Plan {
            seed: self.seed,
            life,
            cuts: self.cuts_per_life,
            ignore_fsync: self.forget_fsync,
            coracle: self.coracle(),
            guests: self.guests.clone(),
        }
    }

    fn local(&self, life: u64) -> local::Plan {
        local::Plan { seed: self.seed, life, cuts: self.cuts_per_life, ignore_fsync: self.forget_fsync }
    }

    fn coracle(&self) -> PathBuf {
        self.coracle.clone().unwrap_or_else(|| env::current_exe().unwrap_or_default().with_file_name("coracle"))
    }
}
