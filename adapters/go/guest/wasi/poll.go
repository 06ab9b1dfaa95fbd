//go:build wasip1

package wasi

import (
	"os"
	"runtime"
	"slices"
	"time"
	"unsafe"
)

// maxYields is how often the poller yields to busy goroutines before it checks the host.
const maxYields = 64

// markInterval is how long the poller parks, so that the garbage collector's idle worker runs.
const markInterval = 50 * time.Microsecond

//go:wasmimport wasi:io/poll@0.2.0 poll
func poll(pollables *uint32, count uint32, result unsafe.Pointer)

//go:wasmimport wasi:io/poll@0.2.0 [resource-drop]pollable
func dropPollable(pollable uint32)

//go:wasmimport wasi:clocks/monotonic-clock@0.2.0 subscribe-duration
func subscribeDuration(nanoseconds int64) uint32

//go:linkname schedule runtime.coracleSchedule
func schedule() (isRunnable, isMarking bool, delay time.Duration)

// A waiter is a pollable on which a goroutine is parked.
type waiter struct {
	pollable uint32
	// parent is the resource that the pollable belongs to.
	parent any
	// isInherited is set if an earlier call began the wait.
	isInherited bool
	done        chan struct{}
}

// The poller is a goroutine that blocks in the host, but only while no other goroutine can run, and only until the next
// timer. Critical sections guard its state.
var poller struct {
	isRunning bool
	waiters   []*waiter
	// settled is closed when only timers and inherited waiters remain.
	settled chan struct{}
}

// wait leaves the caller's critical section until the pollable is ready, its parent is interrupted or the deadline, if
// any, has passed. It drops the pollable.
func wait(pollable uint32, parent any, deadline time.Time) (err error) {
	w := &waiter{pollable: pollable, parent: parent, done: make(chan struct{})}
	poller.waiters = append(poller.waiters, w)
	startPoller()
	leave()

	var timeout <-chan time.Time
	if !deadline.IsZero() {
		timer := time.NewTimer(time.Until(deadline))
		defer timer.Stop()
		timeout = timer.C
	}
	select {
	case <-w.done:
	case <-timeout:
		err = os.ErrDeadlineExceeded
	}

	enter()
	wake(func(other *waiter) bool { return other == w })
	return err
}

// interrupt drops the pollables of parent, which must happen before parent is dropped.
func interrupt(parent any) {
	wake(func(w *waiter) bool { return w.parent == parent })
}

func wake(matches func(*waiter) bool) {
	poller.waiters = slices.DeleteFunc(poller.waiters, func(w *waiter) bool {
		if !matches(w) {
			return false
		}
		dropPollable(w.pollable)
		close(w.done)
		return true
	})
}

// Settle runs the other goroutines until none is runnable or waits for I/O that this call began. It returns false if
// they are still busy after the timeout.
func Settle(timeout time.Duration) bool {
	enter()
	if isRunnable, _, _ := schedule(); !isRunnable && len(poller.waiters) == 0 {
		leave()
		return true
	}
	settled := make(chan struct{})
	poller.settled = settled
	startPoller()
	leave()

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-settled:
		return true
	case <-timer.C:
		poller.settled = nil
		return false
	}
}

func startPoller() {
	if !poller.isRunning {
		poller.isRunning = true
		go runPoller()
	}
}

func runPoller() {
	for yields := 0; ; yields++ {
		runtime.Gosched()

		enter()
		if len(poller.waiters) == 0 && poller.settled == nil {
			poller.isRunning = false
			leave()
			return
		}

		isRunnable, isMarking, delay := schedule()
		isOwn := func(w *waiter) bool { return !w.isInherited }
		switch {
		case isRunnable && yields < maxYields:
		case isRunnable || isMarking:
			yields = 0
			pollHost(0)
		case poller.settled != nil && !slices.ContainsFunc(poller.waiters, isOwn):
			close(poller.settled)
			poller.settled = nil
		default:
			yields = 0
			pollHost(delay)
		}
		leave()

		// A goroutine may be waiting for the collection to finish.
		if isMarking && !isRunnable {
			time.Sleep(markInterval)
		}
	}
}

// pollHost wakes the waiters that are ready. A negative timeout means none.
func pollHost(timeout time.Duration) {
	if len(poller.waiters) == 0 {
		return
	}

	pollables := make([]uint32, 0, len(poller.waiters)+1)
	for _, w := range poller.waiters {
		pollables = append(pollables, w.pollable)
	}
	if timeout >= 0 {
		timer := subscribeDuration(int64(timeout))
		defer dropPollable(timer)
		pollables = append(pollables, timer)
	}

	poll(&pollables[0], uint32(len(pollables)), out())
	for ready := result().list(0, 4); len(ready) > 0; ready = ready[4:] {
		wake(func(w *waiter) bool { return w.pollable == pollables[ready.u32(0)] })
	}
}
