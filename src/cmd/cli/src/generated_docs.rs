//! Keeps the generated parts of the documentation up to date.

use std::{fs, path::Path};

/// Compares `expected` with the part of a page under `docs` between `<!-- NAME -->` and `<!-- end of NAME -->`. With
/// `CORACLE_WRITE_DOCS` set, rewrites that part instead.
pub fn check(page: &str, name: &str, expected: &str) {
    let path = Path::new("../../../docs").join(page);
    let text = fs::read_to_string(&path).expect("the documentation");
    let begin = format!("<!-- {name} -->\n");
    let end = format!("<!-- end of {name} -->");
    let (before, rest) = text.split_once(&begin).expect("start marker");
    let (written, after) = rest.split_once(&end).expect("end marker");

    let expected = format!("\n{expected}\n");
    if std::env::var_os("CORACLE_WRITE_DOCS").is_some() {
        fs::write(&path, format!("{before}{begin}{expected}{end}{after}")).expect("write succeeds");
        return;
    }

    let difference = written.lines().zip(expected.lines()).find(|(written, expected)| written != expected);
    assert!(
        written == expected,
        "docs/{page} is stale; `CORACLE_WRITE_DOCS=1 cargo test -p cli --lib documentation` regenerates it\n\
         first differing line, as written and as expected: {difference:#?}"
    );
}

/// Escapes help text for Markdown, including table cells.
pub fn escape(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "\\<")
}
