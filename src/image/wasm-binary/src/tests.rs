use wasmparser::{Validator, WasmFeatures};

use super::*;

const SPIN_1: &str = r#"(module
  (import "key-value" "close" (func (param i32)))
  (memory (export "memory") 1)
  (func (export "canonical_abi_realloc") (param i32 i32 i32 i32) (result i32) unreachable)
  (func (export "handle-http-request") (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32) unreachable))"#;

fn component(version: &str) -> Vec<u8> {
    wat::parse_str(format!(r#"(component (import "wasi:random/random@{version}" (instance)))"#)).unwrap()
}

fn is_valid(binary: &[u8]) -> bool {
    Validator::new_with_features(WasmFeatures::all()).validate_all(binary).is_ok()
}

#[test]
fn current_binaries_are_not_copied() {
    for binary in [component("0.2.6"), wat::parse_str(r#"(module (func (export "_start")))"#).unwrap()] {
        assert!(matches!(upgrade(&binary), Ok(Cow::Borrowed(_))));
    }
}

#[test]
fn release_candidates_get_versions_that_are_compatible_with_the_release() {
    for version in ["0.2.0-rc-2023-10-18", "0.2.0-rc-2023-11-10", "0.3.0-rc-2026-03-15"] {
        assert_eq!(upgrade(&component(version)).unwrap(), component(&version.replacen('-', "+", 1)));
    }
}

#[test]
fn spin_1_module_becomes_a_component() {
    let module = wat::parse_str(SPIN_1).unwrap();
    let upgraded = upgrade(&module).unwrap();

    assert!(wasmparser::Parser::is_component(&upgraded) && is_valid(&upgraded));
    assert!(is_valid(&binary::strip_code(&upgraded).unwrap()));
}

#[test]
fn handler_with_a_wrong_signature_is_rejected() {
    let module = wat::parse_str(SPIN_1.replace("i32 i32 i32 i32 i32 ", "")).unwrap();
    assert!(matches!(upgrade(&module), Err(Error::Componentize(_))));
}

mod fuzz {
    use fuzzer::Fuzzer;

    use super::*;

    #[test]
    fn old_binary() {
        Fuzzer::new("old_binary", vec![component("0.2.0-rc-2023-10-18"), wat::parse_str(SPIN_1).unwrap()]).run(
            |input| {
                let upgraded = upgrade(input).map_err(|error| error.to_string())?;
                binary::strip_code(&upgraded).map(drop).map_err(|error| error.to_string())
            },
        );
    }
}
