//go:build wasip1

package wasi

import (
	"bytes"
	"log"
	"runtime"
	"strings"
	"time"
	"unsafe"
)

// backgroundTimeout is how long a call waits for the goroutines that outlive its handler.
const backgroundTimeout = 10 * time.Second

// The implementations of the world's exports.
var (
	HandleRequest func(*Exchange)
	HandleMessage func(topic string, payload []byte) error
	HandleTick    func(scheduled time.Time) error
	RunTask       func()
)

// AfterCall, if set, runs before an export returns and the instance is suspended.
var AfterCall func()

// The host reads an export's result after the export has returned.
var (
	exportResult [4]uint32
	exportError  string
)

//go:wasmexport wasi:http/incoming-handler@0.2.0#handle
func handleRequest(request, outparam uint32) {
	call(func() {
		exchange := newExchange(request, outparam)
		HandleRequest(exchange)
		exchange.close()
	})
}

// The arguments are in the arena, so no goroutine may be scheduled before they are copied.
//
//go:wasmexport wasmcloud:messaging/handler@0.2.0#handle-message
//go:nosplit
func handleMessage(subject, subjectLength, body, bodyLength, _, _, _ uint32) unsafe.Pointer {
	enter()
	return deliver(view(subject, int(subjectLength)), view(body, int(bodyLength)))
}

func deliver(subject, body []byte) unsafe.Pointer {
	topic := string(subject)
	payload := bytes.Clone(body)
	leave()

	var err error
	call(func() { err = HandleMessage(topic, payload) })
	return lowerResult(err, 4)
}

//go:wasmexport handle-cron-event
func handleTick(timestamp int64) unsafe.Pointer {
	var err error
	call(func() { err = HandleTick(time.Unix(timestamp, 0).UTC()) })
	return lowerResult(err, 8)
}

// As in a process, the other goroutines end with main.
//
//go:wasmexport wasi:cli/run@0.2.0#run
func runTask() uint32 {
	RunTask()
	return 0
}

func call(handler func()) {
	// Timers that expired while the instance was suspended fire first.
	if _, _, delay := schedule(); delay == 0 {
		runtime.Gosched()
	}

	handler()

	if !Settle(backgroundTimeout) {
		log.Printf("coracle: suspending goroutines that are still busy %v after the handler", backgroundTimeout)
	}
	if AfterCall != nil {
		AfterCall()
	}
	for _, w := range poller.waiters {
		w.isInherited = true
	}
}

// lowerResult returns a result whose error has its message at offset.
func lowerResult(err error, offset int) unsafe.Pointer {
	exportResult = [4]uint32{}
	lowered := record(unsafe.Slice((*byte)(unsafe.Pointer(&exportResult)), unsafe.Sizeof(exportResult)))
	if err != nil {
		exportError = strings.ToValidUTF8(err.Error(), "\uFFFD")
		lowered[0] = 1
		lowered.setList(offset, unsafe.StringData(exportError), len(exportError))
	}
	return unsafe.Pointer(&exportResult)
}
