//! The fuzz target for the index of an assets layer.

use fuzzer::Fuzzer;

use super::{File, Index};

#[test]
fn assets_index() {
    // The seed is only the index, so that it is also mutated as JSON.
    let (line, content) = include_str!("sample-v2").split_once('\n').expect("an index");
    Fuzzer::new("assets_index", [line]).run(|input| {
        let layer = [input, b"\n".as_slice(), content.as_bytes()].concat();
        let (index, start) = Index::read(layer.as_slice(), layer.len() as u64).map_err(|error| error.to_string())?;

        for content in index.files.values().flat_map(File::representations) {
            assert!(start + content.offset + content.length <= layer.len() as u64);
        }
        for path in index.files.keys().filter(|path| index.handler_first.matches(path)) {
            assert!(!index.handler_first.is_empty(), "{path}");
        }
        Ok(())
    });
}
