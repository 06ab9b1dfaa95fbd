//! The `coracle` binary. Its subcommand selects the role: server, agent, runtime or an admin command.

fn main() -> std::process::ExitCode {
    cli::main()
}
