//go:build wasip1

// Package wasi binds the imports of adapters/wit, and lets goroutines wait for them.
//
// The offsets in this package follow the canonical ABI of the component model.
package wasi

import (
	"encoding/binary"
	"unsafe"
)

const pageSize = 64 << 10

// arena holds the lists and strings that the host returns, until they are copied. It is outside the Go heap, because
// cabi_realloc must not call an import, and the garbage collector reads the clock.
var arena struct{ start, next, end uintptr }

// depth counts the nested critical sections.
var depth int

//go:linkname grow runtime.coracleGrow
func grow(size uintptr) unsafe.Pointer

//go:linkname procPin runtime.procPin
func procPin() int

//go:linkname procUnpin runtime.procUnpin
func procUnpin()

// enter begins a critical section, in which no other goroutine runs and the arena is stable. It must not block.
//
//go:nosplit
func enter() {
	procPin()
	depth++
}

func leave() {
	depth--
	if depth == 0 {
		arena.next = arena.start
	}
	procUnpin()
}

// The host transcodes no strings, so it never resizes an allocation.
//
//go:wasmexport cabi_realloc
//go:nosplit
func allocate(_, _, align, size uint32) uint32 {
	start := (arena.next + uintptr(align) - 1) &^ (uintptr(align) - 1)
	if arena.end == 0 || start+uintptr(size) > arena.end {
		// The old block cannot be freed. Doubling bounds the waste.
		capacity := max(2*(arena.end-arena.start), uintptr(size), pageSize)
		if start = uintptr(grow(capacity)); start == 0 {
			return outOfMemory
		}
		arena.start = start
		arena.end = start + capacity
	}
	arena.next = start + uintptr(size)
	return uint32(start)
}

// outOfMemory is an invalid address, on which the host traps.
const outOfMemory = 1<<32 - 8

// The preview 1 adapter allocates its stack and state here, before the Go runtime is initialized.
//
//go:wasmexport cabi_realloc_adapter
//go:nosplit
func allocateForever(_, _, _, size uint32) uint32 {
	return uint32(uintptr(grow(uintptr(size))))
}

// record is a value in the canonical ABI's memory layout.
type record []byte

// returnArea receives the results of imports. It is valid until the next import or the end of the critical section.
var returnArea [8]uint64

func out() unsafe.Pointer { return unsafe.Pointer(&returnArea) }

func result() record { return unsafe.Slice((*byte)(out()), unsafe.Sizeof(returnArea)) }

func (r record) u32(offset int) uint32 { return binary.LittleEndian.Uint32(r[offset:]) }

func (r record) u64(offset int) uint64 { return binary.LittleEndian.Uint64(r[offset:]) }

// list returns the memory of the list at offset, whose elements have the given size.
func (r record) list(offset, size int) record {
	return view(r.u32(offset), int(r.u32(offset+4))*size)
}

func (r record) string(offset int) string { return string(r.list(offset, 1)) }

// optionalString reads an option<string>.
func (r record) optionalString(offset int) string {
	if r[offset] == 0 {
		return ""
	}
	return r.string(offset + 4)
}

// setList stores a reference to data, which must be on the heap and stay alive while the host reads it.
func (r record) setList(offset int, data *byte, length int) {
	binary.LittleEndian.PutUint32(r[offset:], uint32(uintptr(unsafe.Pointer(data))))
	binary.LittleEndian.PutUint32(r[offset+4:], uint32(length))
}

func view(address uint32, length int) record {
	return unsafe.Slice((*byte)(unsafe.Add(nil, address)), length)
}
