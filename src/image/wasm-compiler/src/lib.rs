//! The code generator: wasmtime with Cranelift, and the engine settings that its code is valid for.

use std::{
    hash::{Hash, Hasher},
    path::Path,
};

use cranelift_codegen::settings::{Configurable, SetError, SetResult};
use sha2::{Digest as _, Sha256};
use wasm_binary::backend::{Backend, BackendError, MEMORY_RESERVATION_MAX, Target};
use wasmtime::{Config, Engine, Precompiled, WasmBacktraceDetails};

const KEY_BYTES: usize = 16;

/// Returns the wasmtime configuration shared by the compiler and the runtime, for linear memories of up to
/// `memory_reservation` bytes.
///
/// Every setting that affects generated code belongs here. The runtime adds only the instance allocation strategy.
///
/// The enabled proposals are WebAssembly 3.0, wide arithmetic, atomics, and the features of the component model that WASI depends
/// on. Shared memories stay disabled, as in `wasmtime run`: their growth bypasses the store's memory limit.
pub fn engine_config(memory_reservation: u64) -> Config {
    let mut config = Config::new();
    // `runtime-wasm` uses epochs to preempt and stop guests.
    config.epoch_interruption(true);
    // These default to off without their Cargo features. Naming them turns a dropped feature into a build error.
    config.wasm_threads(true).wasm_exceptions(true).parallel_compilation(true);
    // WASI 0.3.0 depends on the first, and 0.3.1 on the others, whatever wasmtime's defaults are.
    config.wasm_component_model_async(true).wasm_component_model_map(true).wasm_component_model_implements(true);
    // Backtraces use frame pointers. libgcc aborts if a thread unregisters unwind tables while the process exits.
    config.native_unwind_info(false);
    // A guest's DWARF stays in the file, and is read only when it traps.
    config.wasm_backtrace_details(WasmBacktraceDetails::Enable);

    if memory_reservation < MEMORY_RESERVATION_MAX {
        // A memory that never moves is checked against a constant, instead of a bound that each access must load.
        config.memory_reservation(memory_reservation).memory_may_move(false);
    }
    config
}

/// The [`Backend`] of the `coracle` binary.
#[derive(Debug)]
pub struct Cranelift;

impl Backend for Cranelift {
    fn host_target(&self, memory_reservation: u64) -> Result<Target, BackendError> {
        let mut flags = EnabledFlags(Vec::new());
        cranelift_native::infer_native_flags(&mut flags).map_err(BackendError::Host)?;
        Ok(Target { memory_reservation, cpu_features: flags.0 })
    }

    fn engine_key(&self, target: &Target, cache_format: u32) -> Result<String, BackendError> {
        Ok(engine_key(&engine(target)?, cache_format))
    }

    fn compile_module(&self, target: &Target, binary: &[u8]) -> Result<Vec<u8>, BackendError> {
        engine(target)?.precompile_module(binary).map_err(|error| BackendError::Invalid(format!("{error:#}")))
    }

    fn compile_component(&self, target: &Target, binary: &[u8]) -> Result<Vec<u8>, BackendError> {
        engine(target)?.precompile_component(binary).map_err(|error| BackendError::Invalid(format!("{error:#}")))
    }

    fn is_component(&self, code: &Path) -> bool {
        matches!(Engine::detect_precompiled_file(code), Ok(Some(Precompiled::Component)))
    }
}

/// Returns an engine that compiles for `target`.
fn engine(target: &Target) -> Result<Engine, BackendError> {
    let rejected = |error: wasmtime::Error| BackendError::Engine(format!("{error:#}"));
    let mut config = engine_config(target.memory_reservation);
    // An explicit triple turns off the detection of this host's features.
    let isa = cranelift_native::builder_with_options(false).map_err(BackendError::Host)?;
    config.target(&isa.triple().to_string()).map_err(rejected)?;

    for feature in &target.cpu_features {
        // Any other flag could remove a mitigation.
        if !feature.starts_with("has_") {
            return Err(BackendError::Engine(format!("{feature:?} is not a CPU feature")));
        }
        // SAFETY: the flag is part of the engine key, and wasmtime loads the code only on a CPU that has the feature.
        unsafe { config.cranelift_flag_enable(feature) };
    }
    Engine::new(&config).map_err(rejected)
}

fn engine_key(engine: &Engine, cache_format: u32) -> String {
    let mut hasher = Sha256Hasher(Sha256::new());
    (engine.precompile_compatibility_hash(), wasm_binary::REVISION, cache_format).hash(&mut hasher);
    hex::encode(&hasher.0.finalize()[..KEY_BYTES])
}

/// Nodes choose their targets, so the key must be collision-resistant.
struct Sha256Hasher(Sha256);

impl Hasher for Sha256Hasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        self.0.clone().finalize().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

/// Records the flags that CPU detection enables.
struct EnabledFlags(Vec<String>);

impl Configurable for EnabledFlags {
    fn set(&mut self, _name: &str, _value: &str) -> SetResult<()> {
        Err(SetError::BadType)
    }

    fn enable(&mut self, name: &str) -> SetResult<()> {
        self.0.push(name.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Target {
        Cranelift.host_target(MEMORY_RESERVATION_MAX).expect("a supported host")
    }

    #[test]
    fn proposals_of_webassembly_and_wasi_compile() {
        let engine = Engine::new(&engine_config(MEMORY_RESERVATION_MAX)).expect("an engine");
        for (proposal, text) in [
            ("atomics", "(module (memory 1) (func (drop (i32.atomic.load (i32.const 0)))))"),
            ("exceptions", "(module (tag) (func (try_table (catch_all 0) (throw 0))))"),
            ("gc", "(module (type (struct (field i32))) (func (drop (struct.new_default 0))))"),
            ("memory64 and multi-memory", "(module (memory i64 1) (memory 1))"),
            (
                "wide arithmetic",
                "(module (func (param i64) (result i64 i64) (i64.mul_wide_u (local.get 0) (local.get 0))))",
            ),
            ("tail calls", "(module (func (return_call 0)))"),
            ("relaxed SIMD", "(module (func (param v128) (drop (i32x4.relaxed_trunc_f32x4_s (local.get 0)))))"),
        ] {
            engine.precompile_module(&wat::parse_str(text).expect(proposal)).expect(proposal);
        }

        for (feature, text) in [
            ("async", "(component (type (stream u8)) (type (future)))"),
            ("maps", "(component (type (map string string)))"),
            ("named imports", r#"(component (import "a" (implements "b:c/d") (instance)))"#),
        ] {
            engine.precompile_component(&wat::parse_str(text).expect(feature)).expect(feature);
        }
    }

    #[test]
    fn host_target_has_the_key_of_the_runtimes_engine() {
        let engine = Engine::new(&engine_config(MEMORY_RESERVATION_MAX)).expect("an engine");
        assert_eq!(Cranelift.engine_key(&host(), 1).expect("a key"), engine_key(&engine, 1));
    }

    #[test]
    fn key_covers_the_memory_reservation_and_the_cpu() {
        let key = |memory_reservation, features: &[&str]| {
            let cpu_features = features.iter().map(ToString::to_string).collect();
            Cranelift.engine_key(&Target { memory_reservation, cpu_features }, 1).expect("a key")
        };
        let feature = if cfg!(target_arch = "aarch64") { "has_lse" } else { "has_avx" };

        assert_ne!(key(MEMORY_RESERVATION_MAX, &[]), key(512 << 20, &[]));
        assert_ne!(key(256 << 20, &[]), key(512 << 20, &[]));
        assert_ne!(key(512 << 20, &[feature]), key(512 << 20, &[]));
    }

    #[test]
    fn flags_other_than_cpu_features_are_rejected() {
        for flag in ["has_wings", "enable_pinned_reg", ""] {
            assert!(engine(&Target { cpu_features: vec![flag.to_owned()], ..host() }).is_err(), "{flag}");
        }
    }
}
