;; The extension module `_coracle_kdf`: the inner loops of scrypt (RFC 7914) and PBKDF2-HMAC-SHA256 (RFC 8018). In
;; Python, one password would take up to a minute. hashes.py lays out their arguments.
;; It is a shared library in the text format, so that building an engine needs no C compiler.
(module
  (@dylink.0 (mem-info (memory 320 3) (table 2 0)))
  (import "env" "memory" (memory 1))
  (import "env" "__indirect_function_table" (table 2 funcref))
  (import "env" "__memory_base" (global $data i32))
  (import "env" "__table_base" (global $table i32))
  (import "env" "PyByteArray_AsString" (func $PyByteArray_AsString (param i32) (result i32)))
  (import "env" "PyModule_Create2" (func $PyModule_Create2 (param i32 i32) (result i32)))
  (import "env" "Py_NewRef" (func $Py_NewRef (param i32) (result i32)))

  ;; Offsets from $data: the names at 0, 16 and 24, the PyModuleDef at 64, two Salsa20 states at 128 and 192, and
  ;; the PyMethodDef array at 256.
  (data (global.get $data) "_coracle_kdf\00\00\00\00romix\00\00\00pbkdf2\00")
  (elem (global.get $table) $romix $pbkdf2)

  (func (export "PyInit__coracle_kdf") (result i32)
    (call $define (call $at (i32.const 256)) (call $at (i32.const 16)) (i32.const 0))
    (call $define (call $at (i32.const 272)) (call $at (i32.const 24)) (i32.const 1))
    (i32.store offset=84 (global.get $data) (global.get $data))          ;; m_name
    (i32.store offset=92 (global.get $data) (i32.const -1))              ;; m_size
    (i32.store offset=96 (global.get $data) (call $at (i32.const 256)))  ;; m_methods
    (call $PyModule_Create2 (call $at (i32.const 64)) (i32.const 3)))    ;; PYTHON_ABI_VERSION

  (func $define (param $method i32) (param $name i32) (param $index i32)
    (i32.store (local.get $method) (local.get $name))
    (i32.store offset=4 (local.get $method) (i32.add (global.get $table) (local.get $index)))
    (i32.store offset=8 (local.get $method) (i32.const 8)))  ;; METH_O

  ;; The bytearray holds N and the block size as 32-bit words, and then N + 2 blocks. The input is block 0, and
  ;; the output is block N.
  (func $romix (param $module i32) (param $array i32) (result i32)
    (local $v i32) (local $n i32) (local $size i32) (local $x i32) (local $y i32) (local $i i32) (local $j i32)
    (local.set $v (call $PyByteArray_AsString (local.get $array)))
    (local.set $n (i32.load (local.get $v)))
    (local.set $size (i32.load offset=4 (local.get $v)))
    (local.set $x (local.tee $v (i32.add (local.get $v) (i32.const 8))))

    (loop $fill
      (call $block_mix (local.get $x) (local.tee $x (i32.add (local.get $x) (local.get $size))) (local.get $size))
      (br_if $fill (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 1))) (local.get $n))))

    (local.set $y (i32.add (local.get $x) (local.get $size)))
    (loop $mix
      (local.set $j (i32.load (i32.sub (i32.add (local.get $x) (local.get $size)) (i32.const 64))))
      (local.set $j (i32.and (local.get $j) (i32.sub (local.get $n) (i32.const 1))))
      (call $xor (local.get $x) (i32.add (local.get $v) (i32.mul (local.get $j) (local.get $size))) (local.get $size))
      (call $block_mix (local.get $x) (local.get $y) (local.get $size))
      (local.get $x) (local.set $x (local.get $y)) (local.set $y)  ;; swap
      (br_if $mix (local.tee $i (i32.sub (local.get $i) (i32.const 1)))))
    (call $Py_NewRef (local.get $array)))

  (func $block_mix (param $from i32) (param $to i32) (param $size i32)
    (local $state i32) (local $i i32) (local $target i32)
    (local.set $state (call $at (i32.const 128)))
    (memory.copy (local.get $state) (i32.sub (i32.add (local.get $from) (local.get $size)) (i32.const 64))
      (i32.const 64))
    (loop $next
      (call $xor (local.get $state) (i32.add (local.get $from) (local.get $i)) (i32.const 64))
      (call $salsa20_8 (local.get $state) (call $at (i32.const 192)))
      ;; Even results go to the first half, and odd ones to the second.
      (local.set $target (i32.and (local.get $i) (i32.const -128)))
      (if (i32.and (local.get $i) (i32.const 64))
        (then (local.set $target (i32.add (local.get $target) (local.get $size)))))
      (memory.copy (i32.add (local.get $to) (i32.shr_u (local.get $target) (i32.const 1))) (local.get $state)
        (i32.const 64))
      (br_if $next (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 64))) (local.get $size)))))

  (func $salsa20_8 (param $state i32) (param $x i32)
    (local $i i32)
    (memory.copy (local.get $x) (local.get $state) (i32.const 64))
    (loop $double_round
      (call $quarter_round (local.get $x) (i32.const 0) (i32.const 16) (i32.const 32) (i32.const 48))
      (call $quarter_round (local.get $x) (i32.const 20) (i32.const 36) (i32.const 52) (i32.const 4))
      (call $quarter_round (local.get $x) (i32.const 40) (i32.const 56) (i32.const 8) (i32.const 24))
      (call $quarter_round (local.get $x) (i32.const 60) (i32.const 12) (i32.const 28) (i32.const 44))
      (call $quarter_round (local.get $x) (i32.const 0) (i32.const 4) (i32.const 8) (i32.const 12))
      (call $quarter_round (local.get $x) (i32.const 20) (i32.const 24) (i32.const 28) (i32.const 16))
      (call $quarter_round (local.get $x) (i32.const 40) (i32.const 44) (i32.const 32) (i32.const 36))
      (call $quarter_round (local.get $x) (i32.const 60) (i32.const 48) (i32.const 52) (i32.const 56))
      (br_if $double_round (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 1))) (i32.const 4))))

    (local.set $i (i32.add (local.get $x) (i32.const 64)))
    (loop $add
      (i32.store (local.get $state) (i32.add (i32.load (local.get $state)) (i32.load (local.get $x))))
      (local.set $state (i32.add (local.get $state) (i32.const 4)))
      (br_if $add (i32.lt_u (local.tee $x (i32.add (local.get $x) (i32.const 4))) (local.get $i)))))

  ;; The last four parameters are the byte offsets of words in $x.
  (func $quarter_round (param $x i32) (param $pa i32) (param $pb i32) (param $pc i32) (param $pd i32)
    (local $a i32) (local $b i32) (local $c i32) (local $d i32)
    (local.set $a (i32.load (local.tee $pa (i32.add (local.get $x) (local.get $pa)))))
    (local.set $b (i32.load (local.tee $pb (i32.add (local.get $x) (local.get $pb)))))
    (local.set $c (i32.load (local.tee $pc (i32.add (local.get $x) (local.get $pc)))))
    (local.set $d (i32.load (local.tee $pd (i32.add (local.get $x) (local.get $pd)))))
    (local.set $b (i32.xor (local.get $b) (i32.rotl (i32.add (local.get $a) (local.get $d)) (i32.const 7))))
    (local.set $c (i32.xor (local.get $c) (i32.rotl (i32.add (local.get $b) (local.get $a)) (i32.const 9))))
    (local.set $d (i32.xor (local.get $d) (i32.rotl (i32.add (local.get $c) (local.get $b)) (i32.const 13))))
    (local.set $a (i32.xor (local.get $a) (i32.rotl (i32.add (local.get $d) (local.get $c)) (i32.const 18))))
    (i32.store (local.get $pa) (local.get $a))
    (i32.store (local.get $pb) (local.get $b))
    (i32.store (local.get $pc) (local.get $c))
    (i32.store (local.get $pd) (local.get $d)))

  ;; The bytearray holds 32-bit words: SHA-256's round constants at 0, the message schedules of the inner key, the
  ;; outer key and the first digest at 256, 512 and 768, its initial state at 1024, the first digest again at 1056,
  ;; and the number of further iterations at 1088. The output is at 1056.
  (func $pbkdf2 (param $module i32) (param $array i32) (result i32)
    (local $k i32) (local $inner i32) (local $outer i32) (local $u i32) (local $initial i32) (local $n i32)
    (local.set $k (call $PyByteArray_AsString (local.get $array)))
    (local.set $inner (i32.add (local.get $k) (i32.const 256)))
    (local.set $outer (i32.add (local.get $k) (i32.const 512)))
    (local.set $u (i32.add (local.get $k) (i32.const 768)))
    (local.set $initial (i32.add (local.get $k) (i32.const 1024)))
    (local.set $n (i32.load offset=1088 (local.get $k)))

    (call $sha256 (local.get $k) (local.get $initial) (local.get $inner))
    (call $sha256 (local.get $k) (local.get $initial) (local.get $outer))
    (loop $next
      (call $sha256 (local.get $k) (local.get $inner) (local.get $u))
      (call $sha256 (local.get $k) (local.get $outer) (local.get $u))
      (call $xor (i32.add (local.get $k) (i32.const 1056)) (local.get $u) (i32.const 32))
      (br_if $next (local.tee $n (i32.sub (local.get $n) (i32.const 1)))))
    (call $Py_NewRef (local.get $array)))

  ;; Compresses the block at the start of the schedule $w, and replaces its first half with the new state (FIPS 180-4).
  (func $sha256 (param $k i32) (param $state i32) (param $w i32)
    (local $a i32) (local $b i32) (local $c i32) (local $d i32) (local $e i32) (local $f i32) (local $g i32)
    (local $h i32) (local $i i32) (local $x i32) (local $t i32)
    (local.set $i (local.get $w))
    (loop $expand
      (local.set $x (i32.load offset=4 (local.get $i)))
      (local.set $t (i32.load offset=56 (local.get $i)))
      (local.get $i)
      (i32.add (i32.load (local.get $i)) (i32.load offset=36 (local.get $i)))
      (i32.xor (i32.rotr (local.get $x) (i32.const 7)) (i32.rotr (local.get $x) (i32.const 18)))
      (i32.add (i32.xor (i32.shr_u (local.get $x) (i32.const 3))))
      (i32.xor (i32.rotr (local.get $t) (i32.const 17)) (i32.rotr (local.get $t) (i32.const 19)))
      (i32.add (i32.xor (i32.shr_u (local.get $t) (i32.const 10))))
      (i32.store offset=64)
      (local.set $i (i32.add (local.get $i) (i32.const 4)))
      (br_if $expand (i32.lt_u (local.get $i) (i32.add (local.get $w) (i32.const 192)))))

    (local.set $a (i32.load (local.get $state)))           (local.set $b (i32.load offset=4 (local.get $state)))
    (local.set $c (i32.load offset=8 (local.get $state)))  (local.set $d (i32.load offset=12 (local.get $state)))
    (local.set $e (i32.load offset=16 (local.get $state))) (local.set $f (i32.load offset=20 (local.get $state)))
    (local.set $g (i32.load offset=24 (local.get $state))) (local.set $h (i32.load offset=28 (local.get $state)))
    (local.set $i (i32.const 0))
    (loop $round
      ;; T1 = h + K[i] + W[i] + Σ1(e) + Ch(e, f, g)
      (i32.add (local.get $h) (i32.load (i32.add (local.get $k) (local.get $i))))
      (i32.add (i32.load (i32.add (local.get $w) (local.get $i))))
      (i32.xor (i32.rotr (local.get $e) (i32.const 6)) (i32.rotr (local.get $e) (i32.const 11)))
      (i32.add (i32.xor (i32.rotr (local.get $e) (i32.const 25))))
      (i32.add (i32.xor (local.get $g) (i32.and (local.get $e) (i32.xor (local.get $f) (local.get $g)))))
      (local.set $t)
      ;; T2 = Σ0(a) + Maj(a, b, c)
      (i32.xor (i32.rotr (local.get $a) (i32.const 2)) (i32.rotr (local.get $a) (i32.const 13)))
      (i32.xor (i32.rotr (local.get $a) (i32.const 22)))
      (i32.and (local.get $c) (i32.or (local.get $a) (local.get $b)))
      (local.set $x (i32.add (i32.or (i32.and (local.get $a) (local.get $b)))))
      (local.set $h (local.get $g)) (local.set $g (local.get $f)) (local.set $f (local.get $e))
      (local.set $e (i32.add (local.get $d) (local.get $t)))
      (local.set $d (local.get $c)) (local.set $c (local.get $b)) (local.set $b (local.get $a))
      (local.set $a (i32.add (local.get $t) (local.get $x)))
      (br_if $round (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 4))) (i32.const 256))))

    (i32.store (local.get $w) (i32.add (local.get $a) (i32.load (local.get $state))))
    (i32.store offset=4 (local.get $w) (i32.add (local.get $b) (i32.load offset=4 (local.get $state))))
    (i32.store offset=8 (local.get $w) (i32.add (local.get $c) (i32.load offset=8 (local.get $state))))
    (i32.store offset=12 (local.get $w) (i32.add (local.get $d) (i32.load offset=12 (local.get $state))))
    (i32.store offset=16 (local.get $w) (i32.add (local.get $e) (i32.load offset=16 (local.get $state))))
    (i32.store offset=20 (local.get $w) (i32.add (local.get $f) (i32.load offset=20 (local.get $state))))
    (i32.store offset=24 (local.get $w) (i32.add (local.get $g) (i32.load offset=24 (local.get $state))))
    (i32.store offset=28 (local.get $w) (i32.add (local.get $h) (i32.load offset=28 (local.get $state)))))

  (func $xor (param $to i32) (param $from i32) (param $size i32)
    (loop $next
      (i64.store (local.get $to) (i64.xor (i64.load (local.get $to)) (i64.load (local.get $from))))
      (local.set $to (i32.add (local.get $to) (i32.const 8)))
      (local.set $from (i32.add (local.get $from) (i32.const 8)))
      (br_if $next (local.tee $size (i32.sub (local.get $size) (i32.const 8))))))

  (func $at (param $offset i32) (result i32)
    (i32.add (global.get $data) (local.get $offset))))
