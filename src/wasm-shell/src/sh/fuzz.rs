//! The fuzz target for the shell's parser. Nothing is executed.

use fuzzer::Fuzzer;

#[test]
fn shell_script() {
    let seeds = [
        "a=1 b \"$a ${c:-d} $(e 'f')\" `g` > h 2>&1 && ! i | j || k; # l",
        "if a; then b; elif c; then (d); else { e; }; fi\nwhile a; do b \\\n c; done\nfor a in b*; do c; done",
        "echo $? ~ é < a >> b",
    ];
    Fuzzer::new("shell_script", seeds)
        .memory_limit_mib(64)
        .run_text(|text| super::parser::parse(text).map(drop).map_err(|error| error.to_string()));
}
