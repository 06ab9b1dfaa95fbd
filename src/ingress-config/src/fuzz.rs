//! Fuzz targets for the parsers of annotations and paths.

use fuzzer::Fuzzer;

use crate::{SourceRange, decode_path, normalize_path};

#[test]
fn source_ranges() {
    let seeds = ["10.0.0.0/8, 192.0.2.1", "::/0 2001:db8::1/64", "::ffff:10.0.0.0/104,::ffff:0:0/95"];
    Fuzzer::new("source_ranges", seeds).run_text(|text| {
        for range in SourceRange::parse_list(text).map_err(|error| error.to_string())? {
            assert_eq!(String::from(range).parse(), Ok(range));
        }
        Ok(())
    });
}

#[test]
fn request_path() {
    Fuzzer::new("request_path", ["/a/./b/../%63", "/a;v=1/%2F%5c%40b%3B", "/%252e%C3%A9\\"]).run_text(|text| {
        let normalized = normalize_path(text).ok_or("the path is rejected")?;
        let decoded = decode_path(&normalized).ok_or("the decoded path is rejected")?;
        assert_eq!(normalize_path(&decoded).as_deref(), Some(decoded.as_str()));
        assert!(!decoded.contains(';'));
        Ok(())
    });
}
