//! A WASI 0.3 command that uses up disk space through streams and host interfaces.
//!
//! `fill INTERFACE` writes until that fails, and prints the error. `free INTERFACE` deletes data and writes again.

use std::{io::Write, time::Duration};

use spin_sdk::{
    key_value::Store,
    sqlite::wit::sqlite::{Connection, Error as SqliteError},
    wasip3::{
        self,
        filesystem::{
            preopens,
            types::{DescriptorFlags, ErrorCode, OpenFlags, PathFlags},
        },
        wit_stream,
    },
};

use self::wasi::blobstore::{blobstore, types::OutgoingValue};

wit_bindgen::generate!({
    path: "../../../src/wasm/wasm-capabilities/wit/blobstore",
    inline: "package probe:blobs; world probe { import wasi:blobstore/blobstore@0.2.0-draft; }",
    world: "probe:blobs/probe",
    with: { "wasi:io/streams@0.2.2": wasip2::io::streams },
    generate_all,
});

const CHUNK: &[u8] = &[7; 64 << 10];
const INSERT: &str = "INSERT INTO t VALUES (zeroblob(65536))";

struct Probe;

wasip3::cli::command::export!(Probe);

impl wasip3::exports::cli::run::Guest for Probe {
    async fn run() -> Result<(), ()> {
        let args: Vec<String> = std::env::args().skip(1).collect();
        match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["sleep", milliseconds] => std::thread::sleep(Duration::from_millis(milliseconds.parse().unwrap())),
            ["fill", "blobstore"] => println!("{}", (0..).find_map(|name| put(name).err()).unwrap()),
            ["free", "blobstore"] => {
                blobstore::get_container("c").unwrap().clear().unwrap();
                put(0).unwrap();
            }
            ["fill", "sqlite"] => {
                execute("CREATE TABLE t (x)").unwrap();
                println!("{:?}", (0..).find_map(|_| execute(INSERT).err()).unwrap());
            }
            ["free", "sqlite"] => {
                for statement in ["DELETE FROM t WHERE rowid < 4", INSERT, "DELETE FROM t", "VACUUM"] {
                    execute(statement).expect(statement);
                }
            }
            ["fill", "key-value"] => println!("{:?}", fill_store().await.unwrap_err()),
            ["free", "key-value"] => {
                let store = Store::open_default().await.unwrap();
                store.delete("0").await.unwrap();
                store.set("again", b"value").await.unwrap();
            }
            ["fill", "p2-stream", mount] => println!("{:?}", fill_p2_stream(mount)),
            ["fill", method, mount] => println!("{:?}", fill_directory(method, mount).await.unwrap_err()),
            _ => panic!("unknown scenario {args:?}"),
        }
        Ok(())
    }
}

fn put(name: u32) -> Result<(), String> {
    blobstore::create_container("c")?;
    let value = OutgoingValue::new_outgoing_value();
    let mut body = value.outgoing_value_write_body().unwrap();
    blobstore::get_container("c")?.write_data(&name.to_string(), &value)?;
    // `finish` reports the error again.
    let _ = body.write_all(CHUNK);
    drop(body);
    OutgoingValue::finish(value)
}

fn execute(statement: &str) -> Result<(), SqliteError> {
    Connection::open("default")?.execute(statement, &[]).map(drop)
}

async fn fill_store() -> Result<(), spin_sdk::key_value::Error> {
    let store = Store::open_default().await?;
    for key in 0..u32::MAX {
        store.set(key.to_string(), CHUNK).await?;
    }
    Ok(())
}

/// Writes `fill/file` through WASI 0.2, and returns the error code that wasi-libc does not look up.
fn fill_p2_stream(mount: &str) -> Option<wasip2::filesystem::types::ErrorCode> {
    use wasip2::{
        filesystem::{preopens, types},
        io::streams::StreamError,
    };

    let (dir, _) = preopens::get_directories().into_iter().find(|(_, name)| name == mount).unwrap();
    dir.create_directory_at("fill").unwrap();
    let file = dir
        .open_at(types::PathFlags::empty(), "fill/file", types::OpenFlags::CREATE, types::DescriptorFlags::WRITE)
        .unwrap();
    let stream = file.write_via_stream(0).unwrap();
    match (0..).find_map(|_| stream.blocking_write_and_flush(&CHUNK[..4096]).err())? {
        StreamError::LastOperationFailed(error) => types::filesystem_error_code(&error),
        StreamError::Closed => None,
    }
}

/// Allocates in the directory `fill` of the volume at `mount`.
async fn fill_directory(method: &str, mount: &str) -> Result<(), ErrorCode> {
    let (dir, _) = preopens::get_directories().into_iter().find(|(_, name)| name == mount).unwrap();
    let create = |path| dir.open_at(PathFlags::empty(), path, OpenFlags::CREATE, DescriptorFlags::WRITE);
    dir.create_directory_at("fill".into()).await?;
    let file = create("fill/file".into()).await?;

    if let "write" | "append" = method {
        let (mut writer, reader) = wit_stream::new();
        let result = if method == "write" { file.write_via_stream(reader, 0) } else { file.append_via_stream(reader) };
        while writer.write_all(CHUNK.to_vec()).await.is_empty() {}
        return result.await;
    }

    for step in 0..100_000 {
        let path = format!("fill/{step}");
        match method {
            "set-size" => file.set_size(step << 20).await?,
            "create" => drop(create(path).await?),
            "mkdir" => dir.create_directory_at(path).await?,
            "link" => dir.link_at(PathFlags::empty(), "fill/file".into(), &dir, path).await?,
            _ => panic!("unknown method {method}"),
        }
    }
    Ok(())
}
