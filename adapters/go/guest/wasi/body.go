//go:build wasip1

package wasi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"syscall"
	"time"
	"unsafe"
)

// maxRead bounds the arena's growth.
const maxRead = pageSize

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-body.stream
func incomingBodyStream(body uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]incoming-body
func dropIncomingBody(body uint32)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-body.write
func outgoingBodyStream(body uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [static]outgoing-body.finish
func finishOutgoingBody(body uint32, hasTrailers bool, trailers uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]outgoing-body
func dropOutgoingBody(body uint32)

//go:wasmimport wasi:io/streams@0.2.0 [method]input-stream.read
func read(stream uint32, length uint64, result unsafe.Pointer)

//go:wasmimport wasi:io/streams@0.2.0 [method]input-stream.subscribe
func subscribeInput(stream uint32) uint32

//go:wasmimport wasi:io/streams@0.2.0 [resource-drop]input-stream
func dropInput(stream uint32)

//go:wasmimport wasi:io/streams@0.2.0 [method]output-stream.check-write
func checkWrite(stream uint32, result unsafe.Pointer)

//go:wasmimport wasi:io/streams@0.2.0 [method]output-stream.write
func write(stream uint32, data *byte, length uint32, result unsafe.Pointer)

//go:wasmimport wasi:io/streams@0.2.0 [method]output-stream.subscribe
func subscribeOutput(stream uint32) uint32

//go:wasmimport wasi:io/streams@0.2.0 [resource-drop]output-stream
func dropOutput(stream uint32)

//go:wasmimport wasi:io/error@0.2.0 [method]error.to-debug-string
func errorString(err uint32, result unsafe.Pointer)

//go:wasmimport wasi:io/error@0.2.0 [resource-drop]error
func dropError(err uint32)

// A Reader is an incoming body. It releases its handles when the stream ends or fails.
type Reader struct {
	body, stream uint32
	deadline     time.Time
	// peeked is the data that IsEmpty has read.
	peeked []byte
	// err is set once the handles are dropped.
	err error
}

func newReader(body uint32) *Reader {
	incomingBodyStream(body, out())
	return &Reader{body: body, stream: result().u32(4)}
}

func (r *Reader) Read(buffer []byte) (int, error) {
	enter()
	defer leave()

	if len(r.peeked) > 0 {
		count := copy(buffer, r.peeked)
		r.peeked = r.peeked[count:]
		return count, nil
	}
	for r.err == nil {
		if count := r.tryRead(buffer); count > 0 || len(buffer) == 0 {
			return count, nil
		}
		if r.err == nil {
			if err := wait(subscribeInput(r.stream), r, r.deadline); err != nil {
				return 0, err
			}
		}
	}
	return 0, r.err
}

// IsEmpty reports, without waiting, whether an unread body has already ended.
func (r *Reader) IsEmpty() bool {
	enter()
	defer leave()

	first := make([]byte, 1)
	r.peeked = first[:r.tryRead(first)]
	return r.err == io.EOF
}

func (r *Reader) tryRead(buffer []byte) int {
	read(r.stream, uint64(min(len(buffer), maxRead)), out())
	if result()[0] == 0 {
		return copy(buffer, result().list(4, 1))
	}

	if cause := streamError(result()[4:]); cause != nil {
		r.Abort(fmt.Errorf("%w: %w", io.ErrUnexpectedEOF, cause))
	} else {
		r.Abort(io.EOF)
	}
	return 0
}

// Close implements io.Closer.
func (r *Reader) Close() error {
	r.Abort(http.ErrBodyReadAfterClose)
	return nil
}

// Abort makes pending and later reads return err.
func (r *Reader) Abort(err error) {
	enter()
	defer leave()

	if r.err == nil {
		r.err = err
		interrupt(r)
		dropInput(r.stream)
		dropIncomingBody(r.body)
	}
}

// A Writer is an outgoing body. It has no buffer.
type Writer struct {
	body, stream uint32
	deadline     time.Time
	isClosed     bool
}

func newWriter(body uint32) *Writer {
	outgoingBodyStream(body, out())
	return &Writer{body: body, stream: result().u32(4)}
}

func (w *Writer) Write(data []byte) (written int, err error) {
	enter()
	defer leave()

	for written < len(data) && err == nil {
		var count int
		if count, err = w.capacity(); err != nil {
			break
		}
		if count == 0 {
			err = wait(subscribeOutput(w.stream), w, w.deadline)
			continue
		}

		count = min(count, len(data)-written)
		write(w.stream, &data[written], uint32(count), out())
		if result()[0] != 0 {
			return written, w.fail(result()[4:])
		}
		written += count
	}
	return written, err
}

// IsClosed reports whether the body has ended or its receiver has disconnected.
func (w *Writer) IsClosed() bool {
	enter()
	defer leave()

	_, err := w.capacity()
	return err != nil
}

func (w *Writer) capacity() (int, error) {
	if w.isClosed {
		return 0, syscall.EPIPE
	}
	checkWrite(w.stream, out())
	if result()[0] != 0 {
		return 0, w.fail(result()[8:])
	}
	return int(result().u64(8)), nil
}

func (w *Writer) fail(cause record) error {
	defer w.Abort()
	if err := streamError(cause); err != nil {
		return err
	}
	return syscall.EPIPE
}

// Finish completes the body. It fails if the body differs from its Content-Length.
func (w *Writer) Finish(trailer http.Header) error {
	enter()
	defer leave()

	if !w.closeStream() {
		return syscall.EPIPE
	}

	var fields uint32
	if len(trailer) > 0 {
		fields, _ = newFields(trailer)
	}
	finishOutgoingBody(w.body, len(trailer) > 0, fields, out())
	if result()[0] != 0 {
		return liftErrorCode(result()[8:])
	}
	return nil
}

// Abort ends an unfinished body with an error, so that its receiver does not take it for complete.
func (w *Writer) Abort() {
	enter()
	defer leave()

	if w.closeStream() {
		dropOutgoingBody(w.body)
	}
}

// closeStream returns false if the stream was already closed.
func (w *Writer) closeStream() bool {
	if w.isClosed {
		return false
	}
	w.isClosed = true
	interrupt(w)
	dropOutput(w.stream)
	return true
}

// streamError lifts a stream-error. It returns nil for the case "closed".
func streamError(cause record) error {
	if cause[0] != 0 {
		return nil
	}
	handle := cause.u32(4)
	defer dropError(handle)

	errorString(handle, out())
	return errors.New(result().string(0))
}
