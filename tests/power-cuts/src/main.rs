//! `power-cuts`: cuts the power of a store again and again, see the library's head.

use std::{env, ffi::OsString, io, path::PathBuf, process::ExitCode, time::Instant};

use clap::{Parser, Subcommand};
use power_cuts::{Orders, Plan, Tally, live, process, server, write};

/// The life of a server is one of so many.
const SERVERS_EVERY: u64 = 10;

/// Cuts the power of a store, and of the whole server, and says what is lost that must not be
#[derive(Debug, Parser)]
#[command(name = "power-cuts")]
struct Arguments {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// How often the power goes
    #[arg(long, default_value_t = 1000)]
    cuts: u64,
    /// What all choices follow from
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How often the power of one disk goes
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u64).range(1..))]
    cuts_per_life: u64,
    /// Only this life of the seed
    #[arg(long)]
    life: Option<u64>,
    /// The disk only says that it syncs: shows that lost writes are found
    #[arg(long)]
    forget_fsync: bool,
    /// The program of the server; beside this one unless given
    #[arg(long)]
    coracle: Option<PathBuf>,
    /// The program of the client
    #[arg(long, default_value = "kubectl")]
    kubectl: PathBuf,
    /// Only lives of the store
    #[arg(long, conflicts_with = "only_servers")]
    no_servers: bool,
    /// Only lives of the server
    #[arg(long)]
    only_servers: bool,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Has the store; the other side of a life
    #[command(hide = true)]
    Write {
        /// As JSON
        orders: String,
    },
}

#[expect(clippy::print_stderr, reason = "it is how a program says that it failed")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(Verb::Write { orders }) = &arguments.verb {
        let written = serde_json::from_str(orders).map_err(|error| error.to_string());
        let written = written.and_then(|orders: Orders| write(&orders).map_err(|error| error.to_string()));
        return written.map_or_else(
            |error| {
                eprintln!("{error}");
                ExitCode::FAILURE
            },
            |()| ExitCode::SUCCESS,
        );
    }
    if !process::inside() {
        eprintln!("cannot run: {}", process::obstacle().unwrap_or_else(|| process::enter().to_string()));
        return ExitCode::FAILURE;
    }
    arguments.run()
}

/// This program as the store's process.
fn writer(orders: &Orders) -> io::Result<std::process::Command> {
    let mut command = std::process::Command::new(env::current_exe()?);
    command.arg("write").arg(OsString::from(serde_json::to_string(orders)?));
    Ok(command)
}

impl Arguments {
    #[expect(clippy::print_stdout, clippy::print_stderr, reason = "it is what the program is for")]
    fn run(&self) -> ExitCode {
        let (begun, mut all, mut failures) = (Instant::now(), Tally::default(), 0);
        for life in self.life.map_or(0..=u64::MAX, |life| life..=life) {
            // Some starts end by a kill, which is no cut. A life that failed counts whole, so that there is an end.
            if all.cuts + failures * self.cuts_per_life >= self.cuts {
                break;
            }
            let of_server = self.only_servers || (!self.no_servers && life % SERVERS_EVERY == SERVERS_EVERY - 1);
            let lived = if of_server { server::live(&self.server(life)) } else { live(&self.store(life)) };
            let what = if of_server { "server" } else { "store" };
            match lived {
                Ok(tally) => {
                    all.add(tally);
                    println!("life {life} ({what}): {tally:?}");
                }
                Err(failure) => {
                    failures += 1;
                    let more = if self.forget_fsync { " --forget-fsync" } else { "" };
                    let servers = if self.only_servers { " --only-servers" } else { "" };
                    eprintln!("FAILED ({what}) {failure}{more}{servers}");
                }
            }
        }
        println!("{failures} failures in {:?}: {all:?}", begun.elapsed());
        if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn store(&self, life: u64) -> Plan {
        let (seed, cuts, forget_syncs) = (self.seed, self.cuts_per_life, self.forget_fsync);
        Plan { seed, life, cuts, forget_syncs, process: writer }
    }

    fn server(&self, life: u64) -> server::Plan {
        let beside = || env::current_exe().unwrap_or_default().with_file_name("coracle");
        let coracle = self.coracle.clone().unwrap_or_else(beside);
        server::Plan { seed: self.seed, life, cuts: self.cuts_per_life, coracle, kubectl: self.kubectl.clone() }
    }
}
