//! The `coracle` binary. Its subcommand selects the role: server, agent, runtime or an admin command.

#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    cli::main(option_env!("CORACLE_BUILD_COMMIT"))
}
