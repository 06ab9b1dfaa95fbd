//go:build wasip1

package wasi

import (
	"net/http"
	"strings"
	"syscall"
	"unicode/utf8"
	"unsafe"
)

//go:wasmimport wasi:http/types@0.2.0 [constructor]fields
func constructFields() uint32

//go:wasmimport wasi:http/types@0.2.0 [method]fields.append
func appendField(fields uint32, name, value string, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [method]fields.entries
func fieldEntries(fields uint32, result unsafe.Pointer)

//go:wasmimport wasi:http/types@0.2.0 [resource-drop]fields
func dropFields(fields uint32)

// The cases of the variant "method", but for the last one, "other".
var methods = [...]string{"GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"}

const (
	schemeHTTP  = 0
	schemeHTTPS = 1

	headerInvalidSyntax = 0
)

// newFields omits the hop-by-hop fields, which the host forbids, and invalid ones. It returns an invalid one's name.
func newFields(header http.Header) (fields uint32, invalid string) {
	fields = constructFields()
	for name, values := range header {
		if !utf8.ValidString(name) {
			invalid = name
			continue
		}
		for _, value := range values {
			appendField(fields, name, strings.Trim(value, " \t"), out())
			if result()[0] != 0 && result()[1] == headerInvalidSyntax {
				invalid = name
			}
		}
	}
	return fields, invalid
}

// liftFields copies and drops fields.
func liftFields(fields uint32) http.Header {
	const entrySize = 16
	defer dropFields(fields)

	fieldEntries(fields, out())
	entries := result().list(0, entrySize)
	header := make(http.Header, len(entries)/entrySize)
	for ; len(entries) > 0; entries = entries[entrySize:] {
		header.Add(entries.string(0), entries.string(8))
	}
	return header
}

// The cases of the variant "error-code".
var errorCodes = [...]string{
	"DNS timeout", "no such host", "destination not found", "destination unavailable", "destination IP prohibited",
	"destination IP unroutable", "connection refused", "connection terminated", "connection timeout",
	"connection read timeout", "connection write timeout", "connection limit reached", "TLS protocol error",
	"TLS certificate error", "TLS alert received", "request denied", "request length required",
	"wrong request body size", "invalid request method", "invalid request URI", "request URI too long",
	"request headers too large", "request header too large", "request trailers too large", "request trailer too large",
	"incomplete response", "response headers too large", "response header too large", "wrong response body size",
	"response trailers too large", "response trailer too large", "unsupported transfer coding",
	"unsupported content coding", "response timeout", "upgrade failed", "HTTP protocol error", "loop detected",
	"configuration error", "internal error",
}

// httpError is an error-code. It implements net.Error.
type httpError struct{ code, detail string }

func liftErrorCode(code record) error {
	err := httpError{code: errorCodes[code[0]]}
	if int(code[0]) == len(errorCodes)-1 {
		err.detail = code.optionalString(8)
	}
	return err
}

func (e httpError) Error() string {
	if e.detail == "" {
		return e.code
	}
	return e.code + ": " + e.detail
}

func (e httpError) Timeout() bool { return strings.HasSuffix(e.code, "timeout") }

func (e httpError) Temporary() bool { return e.Timeout() }

func (e httpError) Is(target error) bool {
	return target == syscall.ECONNREFUSED && e.code == "connection refused"
}
