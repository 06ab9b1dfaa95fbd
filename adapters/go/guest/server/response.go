package server

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	// bufferSize is the largest body that gets an implicit Content-Length.
	bufferSize = 32 << 10

	// disconnectInterval is how often an idle stream checks for its client, because wasi:http has no event for that.
	// The runtime terminates the instance 3 s after a disconnect.
	disconnectInterval = time.Second
)

// Host is the runtime's end of a request.
type Host interface {
	// Respond sends the head. Write, Finish and IsClosed may be called only after a head with a body.
	Respond(status int, header http.Header, hasBody bool)
	io.Writer
	// Finish completes the body. Without it, the client gets an error.
	Finish(trailer http.Header) error
	IsClosed() bool
	SetReadDeadline(time.Time)
	SetWriteDeadline(time.Time)
}

// response implements http.ResponseWriter and the methods of http.ResponseController.
type response struct {
	host    Host
	request *http.Request
	cancel  context.CancelFunc

	header http.Header
	// head is the copy of header from when the status was set.
	head   http.Header
	status int
	// declared is the handler's Content-Length, or -1.
	declared int64
	written  int64
	buffer   []byte

	isHeadSent bool
	isDone     bool
	err        error
}

func newResponse(host Host, request *http.Request, cancel context.CancelFunc) *response {
	return &response{host: host, request: request, cancel: cancel, header: http.Header{}, declared: -1}
}

func (r *response) Header() http.Header { return r.header }

func (r *response) WriteHeader(status int) {
	if status < 100 || status > 999 {
		panic(fmt.Sprintf("invalid WriteHeader code %v", status))
	}
	// wasi:http has no informational responses.
	if r.status != 0 || status < http.StatusOK {
		return
	}

	r.status = status
	r.head = r.header.Clone()
	if field := r.head.Get("Content-Length"); field != "" {
		if length, err := strconv.ParseUint(field, 10, 63); err == nil && r.allowsBody() {
			r.declared = int64(length)
		} else {
			r.head.Del("Content-Length")
		}
	}
}

func (r *response) Write(data []byte) (int, error) {
	r.WriteHeader(http.StatusOK)
	switch {
	case r.isDone:
		return 0, net.ErrClosed
	case r.err != nil || len(data) == 0:
		return 0, r.err
	case !r.allowsBody():
		return 0, http.ErrBodyNotAllowed
	case r.declared >= 0 && r.written+int64(len(data)) > r.declared:
		return 0, http.ErrContentLength
	}

	r.written += int64(len(data))
	buffered := min(len(data), bufferSize-len(r.buffer))
	r.buffer = append(r.buffer, data[:buffered]...)
	if buffered < len(data) {
		r.Flush()
		r.send(data[buffered:])
	}
	if r.err != nil {
		return 0, r.err
	}
	return len(data), nil
}

func (r *response) Flush() { r.FlushError() }

func (r *response) FlushError() error {
	if r.isDone {
		return net.ErrClosed
	}
	r.WriteHeader(http.StatusOK)
	if !r.isHeadSent {
		r.sendHead()
		go r.watchClient()
	}
	r.send(r.buffer)
	r.buffer = r.buffer[:0]
	return r.err
}

func (r *response) SetReadDeadline(deadline time.Time) error {
	r.host.SetReadDeadline(deadline)
	return nil
}

func (r *response) SetWriteDeadline(deadline time.Time) error {
	r.host.SetWriteDeadline(deadline)
	return nil
}

// EnableFullDuplex has nothing to change: the request stays readable while the response is written.
func (r *response) EnableFullDuplex() error { return nil }

// CloseNotify is deprecated, but Gin's streams assert that it exists.
func (r *response) CloseNotify() <-chan bool {
	closed := make(chan bool, 1)
	context.AfterFunc(r.request.Context(), func() { closed <- true })
	return closed
}

func (r *response) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, fmt.Errorf("a component cannot hijack a connection or serve WebSockets: %w", http.ErrNotSupported)
}

// finish completes the response after the handler has returned.
func (r *response) finish() {
	r.WriteHeader(http.StatusOK)
	r.isDone = true
	trailer := r.trailer()

	if !r.isHeadSent {
		// An empty response to HEAD does not show how long the body would be.
		isLengthKnown := r.written > 0 || r.request.Method != http.MethodHead
		if _, isSet := r.head["Content-Length"]; !isSet && r.allowsBody() && isLengthKnown && trailer == nil {
			r.head.Set("Content-Length", strconv.Itoa(len(r.buffer)))
		}
		r.sendHead()
	}
	r.send(r.buffer)
	if r.hasBody() && r.err == nil {
		r.host.Finish(trailer)
	}
}

// abort ends the response after a panic. A body that has begun stays unfinished.
func (r *response) abort() {
	r.isDone = true
	if !r.isHeadSent {
		r.host.Respond(http.StatusInternalServerError, nil, false)
	}
}

func (r *response) allowsBody() bool {
	return r.status != http.StatusNoContent && r.status != http.StatusNotModified
}

func (r *response) hasBody() bool { return r.allowsBody() && r.request.Method != http.MethodHead }

func (r *response) sendHead() {
	if _, isSet := r.head["Content-Type"]; !isSet && len(r.buffer) > 0 && r.head.Get("Content-Encoding") == "" {
		r.head.Set("Content-Type", http.DetectContentType(r.buffer))
	}
	for _, values := range r.head {
		for index, value := range values {
			if strings.ContainsAny(value, "\r\n") {
				values[index] = strings.NewReplacer("\r", " ", "\n", " ").Replace(value)
			}
		}
	}
	r.isHeadSent = true
	r.host.Respond(r.status, r.head, r.hasBody())
}

func (r *response) send(data []byte) {
	if !r.hasBody() || r.err != nil || len(data) == 0 {
		return
	}
	if _, r.err = r.host.Write(data); r.err != nil {
		r.cancel()
	}
}

// watchClient cancels the request's context when the client disconnects, or when it has all that it will get.
func (r *response) watchClient() {
	for {
		select {
		case <-r.request.Context().Done():
			return
		case <-time.After(disconnectInterval):
			if !r.hasBody() || r.host.IsClosed() {
				r.cancel()
			}
		}
	}
}

func (r *response) trailer() (trailer http.Header) {
	add := func(name string, values []string) {
		if trailer == nil {
			trailer = http.Header{}
		}
		trailer[name] = values
	}

	for _, field := range r.head["Trailer"] {
		for _, name := range strings.Split(field, ",") {
			name = http.CanonicalHeaderKey(strings.TrimSpace(name))
			add(name, r.header[name])
		}
	}
	for key, values := range r.header {
		if name, isTrailer := strings.CutPrefix(key, http.TrailerPrefix); isTrailer {
			add(name, values)
		}
	}
	return trailer
}
