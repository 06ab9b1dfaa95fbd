//go:build wasip1

package wasi

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"
	"unicode/utf8"
	"unsafe"
)

//go:wasmimport wasi:http/types@0.2.0 [constructor]outgoing-request
func constructRequest(headers uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-request.set-method
func setMethod(request, method uint32, other string) (failed bool)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-request.set-scheme
func setScheme(request uint32, isSome bool, scheme uint32, other string) (failed bool)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-request.set-authority
func setAuthority(request uint32, isSome bool, authority string) (failed bool)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-request.set-path-with-query
func setTarget(request uint32, isSome bool, target string) (failed bool)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-request.body
func requestBody(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]outgoing-request
func dropOutgoingRequest(request uint32)

//go:wasmimport wasi:http/outgoing-handler@0.2.0 handle
func send(request uint32, hasOptions bool, options uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]future-incoming-response.subscribe
func subscribeFuture(future uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]future-incoming-response.get
func getFuture(future uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]future-incoming-response
func dropFuture(future uint32)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-response.status
func responseStatus(response uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-response.headers
func responseHeaders(response uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-response.consume
func consumeResponse(response uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]incoming-response
func dropIncomingResponse(response uint32)

// A Call is an outgoing request and its response.
type Call struct {
	// RequestBody is nil if the request has none.
	RequestBody *Writer

	// Await sets these fields.
	Status int
	Header http.Header
	Body   *Reader

	future uint32
	err    error
}

// Send starts a request. The caller must then call Await.
func Send(method string, target *url.URL, header http.Header, hasBody bool) (*Call, error) {
	enter()
	defer leave()

	fields, invalid := newFields(header)
	if invalid != "" {
		dropFields(fields)
		return nil, fmt.Errorf("net/http: invalid header field %q", invalid)
	}
	request := constructRequest(fields)
	if !setRequestLine(request, method, target) {
		dropOutgoingRequest(request)
		return nil, fmt.Errorf("net/http: invalid request %q", method+" "+target.Redacted())
	}

	call := &Call{}
	if hasBody {
		requestBody(request, out())
		call.RequestBody = newWriter(result().u32(4))
	}
	send(request, false, 0, out())
	if result()[0] != 0 {
		call.Abort(liftErrorCode(result()[8:]))
		return nil, call.err
	}
	call.future = result().u32(8)
	return call, nil
}

func setRequestLine(request uint32, method string, target *url.URL) (isValid bool) {
	index := slices.Index(methods[:], method)
	if index < 0 {
		index = len(methods)
	}
	scheme := uint32(schemeHTTP)
	if target.Scheme == "https" {
		scheme = schemeHTTPS
	}
	path := target.RequestURI()

	// The host traps on a string that is not UTF-8.
	return utf8.ValidString(method+" "+target.Host+" "+path) &&
		!setMethod(request, uint32(index), method) &&
		!setScheme(request, true, scheme, "") &&
		!setAuthority(request, true, target.Host) &&
		!setTarget(request, true, path)
}

// Await waits for the head of the response, until the deadline if there is one.
func (c *Call) Await(deadline time.Time) error {
	enter()
	defer leave()
	defer dropFuture(c.future)

	for c.err == nil {
		getFuture(c.future, out())
		switch {
		case result()[0] == 0:
			if err := wait(subscribeFuture(c.future), c, deadline); err != nil {
				c.Abort(err)
			}
		case result()[16] != 0:
			c.Abort(liftErrorCode(result()[24:]))
		default:
			c.receive(result().u32(24))
			return nil
		}
	}
	return c.err
}

func (c *Call) receive(response uint32) {
	defer dropIncomingResponse(response)

	c.Status = int(responseStatus(response))
	c.Header = liftFields(responseHeaders(response))
	consumeResponse(response, out())
	c.Body = newReader(result().u32(4))
}

// Abort makes Await and the response's body return err.
func (c *Call) Abort(err error) {
	enter()
	defer leave()

	if c.err != nil {
		return
	}
	c.err = err
	interrupt(c)
	if c.RequestBody != nil {
		c.RequestBody.Abort()
	}
	if c.Body != nil {
		c.Body.Abort(err)
	}
}
