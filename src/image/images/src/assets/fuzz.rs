//! The fuzz targets for the index of an assets layer.

use fuzzer::Fuzzer;

use super::{File, HeaderRules, Index, Redirect, Redirects};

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

#[test]
fn assets_rules() {
    // The first line is the request's path.
    let seeds = ["/a/b?c\n/a/:x /:x#d 301\n/* https://e/:splat", "/a/b\nhttps://:h/*\n A: :splat\n/a/:x\n ! B"];
    Fuzzer::new("assets_rules", seeds).iterations(300).run_text(|input| {
        let (uri, rules) = input.split_once('\n').ok_or("no rules")?;
        let uri: http::Uri = uri.parse().map_err(|_| "not a URI")?;

        HeaderRules::parse(rules, |_, _| {}).apply("host", uri.path(), &mut http::HeaderMap::new());
        if let Some(Redirect::To(_, location)) = Redirects::parse(rules, |_, _| {}).find(&uri) {
            assert!(
                !location.starts_with("//") && http::HeaderValue::from_bytes(location.as_bytes()).is_ok(),
                "{location}"
            );
        }
        Ok(())
    });
}
