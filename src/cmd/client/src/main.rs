//! The client binary for macOS, Windows and Linux. It is installed as `coracle`.

#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    client::About::set_commit(option_env!("CORACLE_BUILD_COMMIT"));
    client::standalone::main()
}
