//! `nemesis`: breaks a real cluster for as long as it is told to, and checks what its clients saw.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use nemesis::{
    faults::{Fault, names, weighted},
    machines::namespaces,
    run::{Options, Plan, run, say},
};
use tokio::signal::unix::{SignalKind, signal};

/// Breaks a real cluster of three servers, each on a machine of its own, and checks what its clients saw
#[derive(Debug, Parser)]
#[command(name = "nemesis")]
struct Arguments {
    /// For how many minutes things are broken
    #[arg(long, default_value_t = 1.0, value_name = "MINUTES")]
    minutes: f64,
    /// What the faults and the traffic are drawn from; another one each time unless given
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Only these faults
    #[arg(long, value_enum, value_delimiter = ',', value_name = "FAULTS")]
    faults: Vec<Fault>,
    /// How many nodes run pods
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    nodes: usize,
    /// Break nothing, but restart all servers in turn, twice: no request of clients that try again as Kubernetes' do may fail
    #[arg(long, conflicts_with_all = ["minutes", "faults"])]
    rolling: bool,
    /// The program `coracle`; the one beside this program unless given
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Another version of it: each server that is started again is the other one from then on
    #[arg(long, value_name = "FILE")]
    next_binary: Option<PathBuf>,
}

#[expect(clippy::disallowed_methods, reason = "picks the seed")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seed = arguments.seed.unwrap_or_else(rand::random);
    match go(&arguments, seed) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            say(&format!("nemesis: {why}"));
            ExitCode::FAILURE
        }
    }
}

fn go(arguments: &Arguments, seed: u64) -> Result<bool, String> {
    if !namespaces::inside() {
        // Once it is heard, ctrl-C does not end this process any more, but what runs inside, which tidies up before.
        let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
        let _context = runtime.enter();
        let _heard = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
        let same = std::env::args_os().skip(1).chain(["--seed".into(), seed.to_string().into()]);
        // A seed that was given stands there already.
        let same: Vec<_> =
            if arguments.seed.is_some() { std::env::args_os().skip(1).collect() } else { same.collect() };
        return namespaces::run_inside(same).map(|status| status.success()).map_err(|error| error.to_string());
    }
    let faults = weighted(&arguments.faults);
    let what = if arguments.rolling {
        "--rolling".to_owned()
    } else {
        format!("--minutes {} --faults {}", arguments.minutes, names(&faults))
    };
    let next = arguments.next_binary.as_ref().map(|next| format!(" --next-binary {}", next.display()));
    let again = format!("nemesis {what} --seed {seed} --nodes {}{}", arguments.nodes, next.unwrap_or_default());
    say(&again);
    let beside =
        |name: &str| std::env::current_exe().map(|own| own.with_file_name(name)).map_err(|error| error.to_string());
    let binary = arguments.binary.clone().map_or_else(|| beside("coracle"), Ok)?;
    if !binary.exists() {
        return Err(format!("{} is missing: `cargo build --workspace` builds it", binary.display()));
    }
    let guest =
        PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../wasm-examples/target/guests/hello-http.wasm"));
    if arguments.nodes > 0 && !guest.exists() {
        return Err(format!("{} is missing: `make guests` builds it, or take --nodes 0", guest.display()));
    }
    let length =
        Duration::try_from_secs_f64(arguments.minutes * 60.0).map_err(|error| format!("--minutes: {error}"))?;
    let plan = if arguments.rolling { Plan::Rolling } else { Plan::Random(faults, length) };
    let next_binary = arguments.next_binary.clone();
    let options = Options { binary, next_binary, guest: Some(guest), nodes: arguments.nodes, plan, seed };
    let interrupted = async {
        // Where it cannot be heard, it ends the process by itself.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending().await
        }
    };
    match run(&options, interrupted) {
        Ok(None) => Err("interrupted".to_owned()),
        Ok(Some(summary)) => {
            say(&summary.text());
            Ok(true)
        }
        Err(broken) => {
            say(&format!("WRONG:\n{}\nagain, as far as chance allows: {again}", broken.text()));
            Ok(false)
        }
    }
}
