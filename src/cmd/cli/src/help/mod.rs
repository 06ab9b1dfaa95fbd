//! Tests of the help, and the reference that is generated from it.

mod reference;
mod tests;
