//! The client binary for macOS, Windows and Linux. It is installed as `coracle`.

#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    client::standalone::main()
}
