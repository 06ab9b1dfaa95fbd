//! The fuzz target for the tar reader of `kubectl cp`.

use std::io;

use fuzzer::{Fuzzer, tar};

use super::Reader;
use crate::Input;

async fn read(archive: Vec<u8>) -> io::Result<()> {
    let mut unread = archive.len();
    let mut reader = Reader::new(Input::new(io::Cursor::new(archive)));
    while reader.next_member().await?.is_some() {
        while let length @ 1.. = reader.read_data().await?.len() {
            unread = unread.checked_sub(length).expect("no more data than the archive holds");
        }
    }
    Ok(())
}

#[test]
fn tar_shell() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    Fuzzer::new("tar_shell", tar::seeds())
        .run(|input| runtime.block_on(read(tar::with_checksums(input))).map_err(|error| error.to_string()));
}
