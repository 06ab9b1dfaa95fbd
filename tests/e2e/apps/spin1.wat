;; A Spin 1 module that responds with the variable "greeting".
(module
  (import "spin-config" "get-config" (func $get-config (param i32 i32 i32)))
  (import "wasi_snapshot_preview1" "environ_sizes_get" (func $environ-sizes (param i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "greeting")
  ;; As in a module from wasm-ld and wasm-opt, the allocator runs libc's constructors and destructors.
  (func $constructors (drop (call $environ-sizes (i32.const 32) (i32.const 36))))
  (func (export "canonical_abi_realloc") (param i32 i32 i32 i32) (result i32)
    (call $constructors)
    (i32.shl (memory.grow (i32.const 1)) (i32.const 16))
    (call $constructors))
  (func (export "canonical_abi_free") (param i32 i32 i32))
  (func (export "handle-http-request") (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)
    (call $get-config (i32.const 0) (i32.const 8) (i32.const 16))
    ;; The response is at 64: its status, the flag of its body, and the body's pointer and length.
    (i32.store16 (i32.const 64) (i32.const 200))
    (i32.store8 (i32.const 80) (i32.const 1))
    (i64.store (i32.const 84) (i64.load (i32.const 20)))
    (i32.const 64)))
