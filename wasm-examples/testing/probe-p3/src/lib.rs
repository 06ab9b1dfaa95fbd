//! A WASI 0.3 command for tests of the runtime. It prints its first argument and exits with the second, or runs
//! `echo-device PATH` like `probe`.

use std::task::Poll;

use wasip3::{
    cli::{environment, exit, stdout},
    filesystem::{
        preopens,
        types::{DescriptorFlags, DescriptorType, ErrorCode, OpenFlags, PathFlags},
    },
    wit_stream,
};

struct Probe;

wasip3::cli::command::export!(Probe);

impl wasip3::exports::cli::run::Guest for Probe {
    async fn run() -> Result<(), ()> {
        let [_, text, code] = &environment::get_arguments()[..] else { return Err(()) };
        if text == "echo-device" {
            return echo_device(code).await.map_err(|error| println!("error: {error:?}"));
        }

        let (mut writer, reader) = wit_stream::new();
        let written = stdout::write_via_stream(reader);
        writer.write_all(format!("{text}\n").into_bytes()).await;
        drop(writer);
        written.await.map_err(|_| ())?;

        exit::exit_with_code(code.parse().map_err(|_| ())?);
        Ok(())
    }
}

async fn echo_device(path: &str) -> Result<(), ErrorCode> {
    let (root, _) = preopens::get_directories().swap_remove(0);
    let path = path.trim_start_matches('/');
    let access = DescriptorFlags::READ | DescriptorFlags::WRITE;
    let device = root.open_at(PathFlags::SYMLINK_FOLLOW, path.into(), OpenFlags::empty(), access).await?;
    let stat = root.stat_at(PathFlags::SYMLINK_FOLLOW, path.into()).await?;
    assert!(matches!(stat.type_, DescriptorType::CharacterDevice));

    let (mut input, read) = device.read_via_stream(0);
    let (mut output, data) = wit_stream::new();
    let _written = device.write_via_stream(data, 0);
    // A cancelled read must lose nothing.
    let mut cancelled = Box::pin(input.read(Vec::with_capacity(1)));
    assert!(std::future::poll_fn(|context| Poll::Ready(cancelled.as_mut().poll(context).is_pending())).await);
    drop(cancelled);
    println!("opened");

    let mut line = Vec::new();
    while let Some(byte) = input.next().await {
        line.push(byte);
        if byte == b'\n' {
            output.write_all([b"echo: ".as_slice(), &std::mem::take(&mut line)].concat()).await;
        }
    }
    read.await
}
