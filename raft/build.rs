//! Exports the `getrandom` symbol. The test simulation overrides it (see `src/simulation/random.rs`), and some crates
//! resolve it at run time, which only finds exported symbols.

fn main() {
    // Not `rerun-if-changed`, which compares modification times and so rebuilds the crate in every fresh clone.
    println!("cargo::rerun-if-env-changed=TARGET");
    println!("cargo::rustc-link-arg=-Wl,--export-dynamic-symbol=getrandom");
}
