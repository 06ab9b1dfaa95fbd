package http

import (
	"net"
	_ "unsafe" // for go:linkname
)

// RoundTrip sends the request through wasi:http, as the js port of this file does through fetch.
func (t *Transport) RoundTrip(request *Request) (*Response, error) {
	if response, err := coracleRoundTrip(t, request); err != ErrSkipAltProtocol {
		return response, err
	}
	return t.roundTrip(request)
}

// The adapter defines this function, so that it also works during package initialization.
//
//go:linkname coracleRoundTrip
func coracleRoundTrip(*Transport, *Request) (*Response, error)

// coracleOnServe sets a function that every Server calls when it starts to serve.
//
//go:linkname coracleOnServe
func coracleOnServe(hook func(*Server, net.Listener)) {
	testHookServerServe = hook
}
