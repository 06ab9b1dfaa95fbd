//! A WASI 0.3 command for tests of the runtime. It prints its first argument and exits with the second.

use wasip3::{
    cli::{environment, exit, stdout},
    wit_stream,
};

struct Probe;

wasip3::cli::command::export!(Probe);

impl wasip3::exports::cli::run::Guest for Probe {
    async fn run() -> Result<(), ()> {
        let [_, text, code] = &environment::get_arguments()[..] else { return Err(()) };

        let (mut writer, reader) = wit_stream::new();
        let written = stdout::write_via_stream(reader);
        writer.write_all(format!("{text}\n").into_bytes()).await;
        drop(writer);
        written.await.map_err(|_| ())?;

        exit::exit_with_code(code.parse().map_err(|_| ())?);
        Ok(())
    }
}
