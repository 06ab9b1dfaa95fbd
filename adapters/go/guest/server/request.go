package server

import (
	"context"
	"crypto/tls"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"runtime/debug"
	"strconv"
	"strings"
	"time"
)

// unknownClient is not a loopback address, which apps often trust.
const unknownClient = "0.0.0.0:0"

// Incoming is a request as wasi:http presents it.
type Incoming struct {
	Method, Target, Authority string
	IsHTTPS                   bool
	Header                    http.Header
	// Body opens the body.
	Body func() Body
}

// Body is the body of a request.
type Body interface {
	io.ReadCloser
	// IsEmpty reports, without waiting, whether the body has already ended.
	IsEmpty() bool
}

// serve calls the server's handler as net/http would.
func (s *listeningServer) serve(host Host, incoming Incoming) {
	ctx, cancel := context.WithCancel(s.connectionContext())
	defer cancel()
	request, err := newRequest(ctx, incoming)
	if err != nil {
		host.Respond(http.StatusBadRequest, nil, false)
		return
	}
	if s.ReadTimeout > 0 {
		host.SetReadDeadline(time.Now().Add(s.ReadTimeout))
	}
	if s.WriteTimeout > 0 {
		host.SetWriteDeadline(time.Now().Add(s.WriteTimeout))
	}

	response := newResponse(host, request, cancel)
	defer func() {
		if cause := recover(); cause != nil {
			if cause != http.ErrAbortHandler {
				s.logf("http: panic serving %s %s: %v\n%s", request.Method, request.URL.Path, cause, debug.Stack())
			}
			response.abort()
		}
		if request.MultipartForm != nil {
			request.MultipartForm.RemoveAll()
		}
	}()

	handler := s.Handler
	if handler == nil {
		handler = http.DefaultServeMux
	}
	handler.ServeHTTP(response, request)
	response.finish()
}

// connectionContext treats each request as a connection, which the app can neither read nor write.
func (s *listeningServer) connectionContext() context.Context {
	if s.ConnContext == nil {
		return s.ctx
	}
	connection, peer := net.Pipe()
	peer.Close()
	return s.ConnContext(s.ctx, connection)
}

func (s *listeningServer) logf(format string, arguments ...any) {
	if s.ErrorLog != nil {
		s.ErrorLog.Printf(format, arguments...)
	} else {
		log.Printf(format, arguments...)
	}
}

func newRequest(ctx context.Context, incoming Incoming) (*http.Request, error) {
	target, err := url.ParseRequestURI(incoming.Target)
	if err != nil {
		return nil, err
	}

	incoming.Header.Del("Host")
	request := http.Request{
		Method:     incoming.Method,
		URL:        target,
		RequestURI: incoming.Target,
		Proto:      "HTTP/1.1",
		ProtoMajor: 1,
		ProtoMinor: 1,
		Header:     incoming.Header,
		Host:       incoming.Authority,
		RemoteAddr: unknownClient,
	}
	request.Body, request.ContentLength = openBody(incoming)
	if request.ContentLength < 0 {
		request.TransferEncoding = []string{"chunked"}
	}

	// The runtime reports HTTPS only behind a proxy that it trusts. Any other client can forge X-Forwarded-For.
	if incoming.IsHTTPS {
		name := (&url.URL{Host: incoming.Authority}).Hostname()
		request.TLS = &tls.ConnectionState{HandshakeComplete: true, ServerName: name}

		hops := strings.Join(incoming.Header.Values("X-Forwarded-For"), ",")
		if client, err := netip.ParseAddr(strings.TrimSpace(hops[strings.LastIndex(hops, ",")+1:])); err == nil {
			request.RemoteAddr = netip.AddrPortFrom(client, 0).String()
		}
	}
	return request.WithContext(ctx), nil
}

// openBody returns the length -1 if it is unknown. wasi:http hides Transfer-Encoding, so only the stream shows whether
// such a request has a body.
func openBody(incoming Incoming) (io.ReadCloser, int64) {
	if field := incoming.Header.Get("Content-Length"); field != "" {
		if length, err := strconv.ParseInt(field, 10, 64); err == nil && length > 0 {
			return incoming.Body(), length
		}
	} else if incoming.Method == http.MethodGet && incoming.Header.Get("Content-Type") == "" {
		return http.NoBody, 0
	}

	if body := incoming.Body(); !body.IsEmpty() && incoming.Header.Get("Content-Length") != "0" {
		return body, -1
	}
	return http.NoBody, 0
}
