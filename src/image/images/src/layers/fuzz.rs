//! The fuzz target for the tar reader of layers and image archives.

use std::io;

use fuzzer::{Fuzzer, tar};

use crate::tar_reader::entries::Entries;

fn read(archive: &[u8]) -> io::Result<()> {
    let mut entries = Entries::new(archive);
    while let Some(entry) = entries.next_entry()? {
        let stored = io::copy(&mut entries, &mut io::sink())?;
        assert!(stored <= entry.size, "{stored} bytes for {entry:?}");
    }
    Ok(())
}

#[test]
fn tar_layer() {
    let seeds = tar::seeds();
    seeds.iter().for_each(|seed| read(&tar::with_checksums(seed)).expect("a valid seed"));
    Fuzzer::new("tar_layer", seeds).run(|input| read(&tar::with_checksums(input)).map_err(|error| error.to_string()));
}
