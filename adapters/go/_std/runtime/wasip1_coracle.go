package runtime

import "unsafe"

// coracleSchedule reports whether another goroutine is runnable, whether the garbage collector is marking, and the
// nanoseconds until the next timer, which are negative if there is none.
//
//go:linkname coracleSchedule
func coracleSchedule() (isRunnable, isMarking bool, delay int64) {
	delay = -1
	if when := timeSleepUntil(); when != maxWhen {
		delay = max(when-nanotime(), 0)
	}
	return pollWork(), gcBlackenEnabled != 0, delay
}

// coracleGrow returns memory outside the heap, or nil. It calls no import, and does not move the caller's stack.
//
//go:linkname coracleGrow
//go:nosplit
func coracleGrow(size uintptr) (memory unsafe.Pointer) {
	systemstack(func() { memory = sbrk(size) })
	return memory
}

// signal.Stop waits for this state, which the disabled loop of os/signal would set.
func init() {
	sig.state.Store(sigReceiving)
}
