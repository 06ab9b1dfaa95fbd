//! The fuzz target for manifest files.

use std::path::Path;

use fuzzer::Fuzzer;

use crate::parse;

#[test]
fn manifest_file() {
    let seeds = [
        "# comment\n---\napiVersion: v1\nkind: Pod\nmetadata: &a {name: p}\nspec: {<<: [*a], b: !x yes, c: '0644', d: 0_7}\n",
        r#"{"apiVersion": "v1", "kind": "PodList", "items": [{"metadata": {"name": "é"}}]} null"#,
    ];
    Fuzzer::new("manifest_file", seeds)
        .run_text(|text| parse(Path::new("f.yaml"), text).map(drop).map_err(|error| error.to_string()));
}
