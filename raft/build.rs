//! Exports the `getrandom` symbol. The test simulation overrides it (see `src/simulation/random.rs`), and some crates
//! resolve it at run time, which only finds exported symbols.
//! `src/simulation/random.rs`; some crates look that function up at run time, and find only what is exported.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg=-Wl,--export-dynamic-symbol=getrandom");
}
