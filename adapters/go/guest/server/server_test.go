package server

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"
)

// recorder is a Host.
type recorder struct {
	bytes.Buffer
	status                        int
	header, trailer               http.Header
	hasBody, isFinished, isClosed bool
}

func (r *recorder) Respond(status int, header http.Header, hasBody bool) {
	r.status = status
	r.header = header
	r.hasBody = hasBody
}

func (r *recorder) Finish(trailer http.Header) error {
	r.trailer = trailer
	r.isFinished = true
	return nil
}

func (r *recorder) IsClosed() bool             { return r.isClosed }
func (r *recorder) SetReadDeadline(time.Time)  {}
func (r *recorder) SetWriteDeadline(time.Time) {}

type body struct{ *strings.Reader }

func (body) Close() error    { return nil }
func (b body) IsEmpty() bool { return b.Len() == 0 }

type listener struct {
	net.Listener
	port int
}

func (l listener) Addr() net.Addr { return &net.TCPAddr{Port: l.port} }

func incoming(method, target, content string) Incoming {
	open := func() Body { return body{strings.NewReader(content)} }
	return Incoming{Method: method, Target: target, Authority: "example.com", Header: http.Header{}, Body: open}
}

// newApp returns an app that has started the servers, by port, and whose main returns.
func newApp(servers map[int]*http.Server) *App {
	app := &App{Port: 8080, ServesHTTP: len(servers) == 0, Main: func() {}}
	app.Settle = func(time.Duration) bool { return true }
	for port, server := range servers {
		app.AddServer(server, listener{port: port})
	}
	return app
}

func send(app *App, request Incoming) *recorder {
	var host recorder
	app.HandleRequest(&host, request)
	return &host
}

func serve(request Incoming, handler http.HandlerFunc) *recorder {
	return send(newApp(map[int]*http.Server{3000: {Handler: handler, ErrorLog: log.New(io.Discard, "", 0)}}), request)
}

func expect[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestSmallBodyGetsItsLengthAndType(t *testing.T) {
	host := serve(incoming("GET", "/", ""), func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "<ht")
		io.WriteString(w, "ml>")
		w.Header().Set("Late", "ignored")
	})
	expect(t, host.header.Get("Content-Length"), "6")
	expect(t, host.header.Get("Content-Type"), "text/html; charset=utf-8")
	expect(t, host.header.Get("Late"), "")
	expect(t, host.isFinished, true)
}

func TestLargeBodyIsStreamedInOrder(t *testing.T) {
	content := strings.Repeat("0123456789", bufferSize)
	host := serve(incoming("POST", "/", content), func(w http.ResponseWriter, r *http.Request) {
		io.CopyN(w, r.Body, 7)
		io.Copy(w, r.Body)
		w.Header().Set(http.TrailerPrefix+"Sum", "7")
	})
	expect(t, host.String() == content, true)
	expect(t, host.header.Get("Content-Length"), "")
	expect(t, host.trailer.Get("Sum"), "7")
}

func TestHeadHasALengthButNoBody(t *testing.T) {
	host := serve(incoming("HEAD", "/", ""), func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "abc") })
	expect(t, host.header.Get("Content-Length"), "3")
	expect(t, host.hasBody || host.Len() > 0, false)
}

func TestPanicBeforeTheHeadIs500(t *testing.T) {
	host := serve(incoming("GET", "/", ""), func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "partial")
		panic("failure")
	})
	expect(t, host.status, http.StatusInternalServerError)
	expect(t, host.Len(), 0)
}

func TestPanicLeavesAStreamUnfinished(t *testing.T) {
	host := serve(incoming("GET", "/", ""), func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "partial")
		http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	})
	expect(t, host.String(), "partial")
	expect(t, host.isFinished, false)
}

func TestDisconnectCancelsAnIdleStream(t *testing.T) {
	var err error
	app := newApp(map[int]*http.Server{80: {Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		ctx, cancel := context.WithTimeout(r.Context(), 10*disconnectInterval)
		defer cancel()
		<-ctx.Done()
		err = ctx.Err()
	})}})
	app.HandleRequest(&recorder{isClosed: true}, incoming("GET", "/", ""))
	expect(t, err, context.Canceled)
}

func TestRequestWithoutABodyHasLengthZero(t *testing.T) {
	for content, length := range map[string]int64{"": 0, "chunk": -1} {
		request, _ := newRequest(context.Background(), incoming("DELETE", "/", content))
		expect(t, request.ContentLength, length)
	}
}

func TestForwardedClientIsTrustedOnlyWithHTTPS(t *testing.T) {
	for isHTTPS, address := range map[bool]string{false: unknownClient, true: "192.0.2.1:0"} {
		forwarded := incoming("GET", "/", "")
		forwarded.IsHTTPS = isHTTPS
		forwarded.Header.Set("X-Forwarded-For", "127.0.0.1, 192.0.2.1")

		request, _ := newRequest(context.Background(), forwarded)
		expect(t, request.RemoteAddr, address)
		expect(t, request.TLS != nil, isHTTPS)
	}
}

func TestContainerPortSelectsAmongServers(t *testing.T) {
	redirect := &http.Server{Handler: http.RedirectHandler("/", http.StatusFound)}
	app := newApp(map[int]*http.Server{9090: {}, 3000: redirect})
	expect(t, send(app, incoming("GET", healthPath, "")).status, http.StatusInternalServerError)

	app.Port = 3000
	expect(t, send(app, incoming("GET", healthPath, "")).status, http.StatusOK)
	expect(t, send(app, incoming("GET", "/", "")).status, http.StatusFound)
}

func TestMainWithoutAServerIsHealthyOnlyWithAHandler(t *testing.T) {
	app := newApp(nil)
	expect(t, send(app, incoming("GET", healthPath, "")).status, http.StatusInternalServerError)

	app.OnCron = func(time.Time) error { return nil }
	expect(t, send(app, incoming("GET", healthPath, "")).status, http.StatusOK)
	expect(t, send(app, incoming("GET", "/", "")).status, http.StatusNotFound)
}

func TestHandlerFailureIsReturned(t *testing.T) {
	app := newApp(nil)
	app.OnMessage = func(string, []byte) error { return io.EOF }
	app.OnCron = func(time.Time) error { panic("failure") }

	expect(t, errors.Is(app.HandleMessage("topic", nil), io.EOF), true)
	expect(t, app.HandleTick(time.Now()).Error(), "panic in OnCron: failure")
}
