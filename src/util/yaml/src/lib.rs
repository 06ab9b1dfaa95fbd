//! The workspace's only dependency on a YAML library.
//!
//! The library is `yaml_serde`, which wraps a translation of libyaml. The Go parser in Kubernetes is also a port of
//! libyaml, so the two agree on the syntax and on its error messages. `serde-saphyr`, with which kube reads
//! kubeconfigs, does not: it rejects `[sh, -c, -]` and tab-indented JSON values, and appends a newline to a block
//! scalar that ends a file without one. The tests pin such cases.
//!
//! Plain scalars are resolved as in YAML 1.2, so `yes` and `0644` are strings. `<<` is an ordinary key. The output
//! has the same types in YAML 1.1, which kubectl reads.

#![forbid(unsafe_code)]

mod aliases;
mod emit;
mod errors;
mod parse;
mod scalars;
#[cfg(test)]
mod tests;

pub use yaml_serde::{Deserializer, Error, Mapping, Value};

pub use self::{
    aliases::check_aliases,
    emit::{to_fragment, to_string},
    errors::{go_message, without_value},
    parse::{deserializer, from_slice, from_str},
    scalars::yaml_1_1_bool,
};
