//! The fuzz target for the header parser.

use fuzzer::Fuzzer;

use super::{V2_MAX_BYTES, parse, tests::valid_headers};

/// `read` relies on these properties to stay within its buffer.
#[test]
fn proxy_header() {
    Fuzzer::new("proxy_header", valid_headers().map(|(header, _)| header)).run(|input| {
        let Some(header) = parse(input).map_err(|error| error.to_string())? else {
            assert!(input.len() < V2_MAX_BYTES);
            return Err("the header is incomplete".into());
        };
        assert!((0..header.length).all(|end| parse(&input[..end]) == Ok(None)));
        assert_eq!(parse(&input[..header.length]), Ok(Some(header)));
        Ok(())
    });
}
