//go:build wasip1

package wasi

import (
	"net/http"
	"time"
	"unsafe"
)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.method
func requestMethod(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.path-with-query
func requestTarget(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.scheme
func requestScheme(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.authority
func requestAuthority(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.headers
func requestHeaders(request uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]incoming-request.consume
func consumeRequest(request uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]incoming-request
func dropIncomingRequest(request uint32)

//go:wasmimport wasi:http/types@0.2.0 [constructor]outgoing-response
func constructResponse(headers uint32) uint32

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-response.set-status-code
func setStatus(response, status uint32) (failed bool)

//go:wasmimport wasi:http/types@0.2.0 [method]outgoing-response.body
func responseBody(response uint32, result unsafe.Pointer)

// The unnamed parameters are the flattened error-code.
//
//go:wasmimport wasi:http/types@0.2.0 [static]response-outparam.set
func setResponse(outparam uint32, isError bool, response, _ uint32, _ uint64, _, _, _, _ uint32)

// An Exchange is an incoming request and its response.
type Exchange struct {
	Method, Target, Authority string
	IsHTTPS                   bool
	Header                    http.Header

	request, outparam uint32
	reader            *Reader
	// Writer is the body of the response, after Respond.
	*Writer
	writeDeadline time.Time
}

func newExchange(request, outparam uint32) *Exchange {
	enter()
	defer leave()
	e := &Exchange{request: request, outparam: outparam, Header: liftFields(requestHeaders(request))}

	requestMethod(request, out())
	if index := int(result()[0]); index < len(methods) {
		e.Method = methods[index]
	} else {
		e.Method = result().string(4)
	}

	requestTarget(request, out())
	e.Target = result().optionalString(0)
	requestAuthority(request, out())
	e.Authority = result().optionalString(0)
	requestScheme(request, out())
	e.IsHTTPS = result()[0] == 1 && result()[4] == schemeHTTPS
	return e
}

// Body returns the body of the request. It may be called once.
func (e *Exchange) Body() *Reader {
	enter()
	defer leave()

	consumeRequest(e.request, out())
	e.reader = newReader(result().u32(4))
	return e.reader
}

// Respond sends the head of the response. Like net/http, it omits invalid header fields.
func (e *Exchange) Respond(status int, header http.Header, hasBody bool) {
	enter()
	defer leave()

	fields, _ := newFields(header)
	response := constructResponse(fields)
	if status != http.StatusOK {
		setStatus(response, uint32(status))
	}
	if hasBody {
		responseBody(response, out())
		e.Writer = newWriter(result().u32(4))
		e.Writer.deadline = e.writeDeadline
	}
	setResponse(e.outparam, false, response, 0, 0, 0, 0, 0, 0)
}

// SetReadDeadline limits the wait for the request's body.
func (e *Exchange) SetReadDeadline(deadline time.Time) {
	enter()
	defer leave()

	if e.reader != nil {
		e.reader.deadline = deadline
		interrupt(e.reader)
	}
}

// SetWriteDeadline limits the wait for a slow client.
func (e *Exchange) SetWriteDeadline(deadline time.Time) {
	enter()
	defer leave()

	e.writeDeadline = deadline
	if e.Writer != nil {
		e.Writer.deadline = deadline
		interrupt(e.Writer)
	}
}

func (e *Exchange) close() {
	if e.Writer != nil {
		e.Writer.Abort()
	}
	if e.reader != nil {
		e.reader.Close()
	}
	dropIncomingRequest(e.request)
}
