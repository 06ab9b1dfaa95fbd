//go:build wasip1

package guest

import (
	"cmp"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"reflect"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"time"
	_ "unsafe" // for go:linkname

	"coracle.dev/adapter/guest/wasi"
)

var reportIgnoredOption sync.Once

// roundTrip implements every http.Transport. With http.ErrSkipAltProtocol, net/http handles the request itself: it
// rejects an invalid one, and reaches the app's own servers over the in-memory network.
//
//go:linkname roundTrip net/http.coracleRoundTrip
func roundTrip(transport *http.Transport, request *http.Request) (*http.Response, error) {
	target := request.URL
	if target == nil || request.Header == nil || target.Host == "" ||
		(target.Scheme != "http" && target.Scheme != "https") || App.ListensOn(target) {
		return nil, http.ErrSkipAltProtocol
	}
	if option := ignoredOption(transport); option != "" {
		reportIgnoredOption.Do(func() {
			log.Printf("coracle: http.Transport.%s has no effect, because the runtime makes the connections", option)
		})
	}

	hasBody := request.Body != nil && request.Body != http.NoBody
	header, isGzipImplied := outgoingHeader(transport, request, hasBody)
	ctx := request.Context()
	var call *wasi.Call
	err := context.Cause(ctx)
	if err == nil {
		call, err = wasi.Send(cmp.Or(request.Method, http.MethodGet), target, header, hasBody)
	}
	if err != nil {
		if hasBody {
			request.Body.Close()
		}
		return nil, err
	}

	stop := context.AfterFunc(ctx, func() { call.Abort(context.Cause(ctx)) })
	if hasBody {
		go sendBody(call, request)
	}
	var deadline time.Time
	if transport.ResponseHeaderTimeout > 0 {
		deadline = time.Now().Add(transport.ResponseHeaderTimeout)
	}
	if err := call.Await(deadline); err != nil {
		stop()
		return nil, err
	}
	return newResponse(request, call, stop, isGzipImplied), nil
}

func ignoredOption(transport *http.Transport) string {
	address := func(function any) uintptr { return reflect.ValueOf(function).Pointer() }
	tls := transport.TLSClientConfig

	switch {
	case tls != nil && (tls.InsecureSkipVerify || tls.RootCAs != nil || tls.ServerName != "" ||
		tls.Certificates != nil || tls.GetClientCertificate != nil ||
		tls.VerifyConnection != nil || tls.VerifyPeerCertificate != nil):
		return "TLSClientConfig"
	case transport.Proxy != nil && address(transport.Proxy) != address(http.ProxyFromEnvironment):
		return "Proxy"
	case transport.DialContext != nil || transport.Dial != nil:
		return "DialContext"
	case transport.DialTLSContext != nil || transport.DialTLS != nil:
		return "DialTLSContext"
	}
	return ""
}

// outgoingHeader adds the fields that net/http would add, and reports whether it has requested gzip.
func outgoingHeader(transport *http.Transport, request *http.Request, hasBody bool) (http.Header, bool) {
	header := request.Header.Clone()
	if _, isSet := header["User-Agent"]; !isSet {
		header.Set("User-Agent", "Go-http-client/1.1")
	} else if header.Get("User-Agent") == "" {
		header.Del("User-Agent")
	}

	header.Del("Content-Length")
	expectsBody := request.Method == http.MethodPost || request.Method == http.MethodPut ||
		request.Method == http.MethodPatch
	if hasBody && request.ContentLength > 0 {
		header.Set("Content-Length", strconv.FormatInt(request.ContentLength, 10))
	} else if !hasBody && expectsBody {
		header.Set("Content-Length", "0")
	}
	for name := range request.Trailer {
		header.Add("Trailer", name)
	}

	isGzipImplied := !transport.DisableCompression && request.Method != http.MethodHead &&
		header.Get("Accept-Encoding") == "" && header.Get("Range") == ""
	if isGzipImplied {
		header.Set("Accept-Encoding", "gzip")
	}
	return header, isGzipImplied
}

func sendBody(call *wasi.Call, request *http.Request) {
	defer request.Body.Close()

	_, err := io.Copy(call.RequestBody, request.Body)
	// A server may respond and close the stream early. The host then reports the outcome.
	if call.RequestBody.IsClosed() {
		return
	}
	if err == nil {
		err = call.RequestBody.Finish(request.Trailer)
	}
	if err != nil {
		call.Abort(err)
	}
}

func newResponse(request *http.Request, call *wasi.Call, stop func() bool, isGzipImplied bool) *http.Response {
	body := &responseBody{Reader: call.Body, call: call, stop: stop}
	// An instance serves many requests, so an unclosed body must not leak its connection.
	runtime.SetFinalizer(body, (*responseBody).Close)

	response := &http.Response{
		Status:        fmt.Sprintf("%d %s", call.Status, http.StatusText(call.Status)),
		StatusCode:    call.Status,
		Proto:         "HTTP/1.1",
		ProtoMajor:    1,
		ProtoMinor:    1,
		Header:        call.Header,
		Body:          body,
		ContentLength: -1,
		Request:       request,
	}
	if call.Status == http.StatusNoContent || call.Status == http.StatusNotModified {
		response.ContentLength = 0
	} else if length, err := strconv.ParseInt(call.Header.Get("Content-Length"), 10, 64); err == nil {
		response.ContentLength = length
	}

	if isGzipImplied && response.ContentLength != 0 && strings.EqualFold(call.Header.Get("Content-Encoding"), "gzip") {
		body.isCompressed = true
		response.Header.Del("Content-Encoding")
		response.Header.Del("Content-Length")
		response.ContentLength = -1
		response.Uncompressed = true
	}
	return response
}

type responseBody struct {
	io.Reader
	call *wasi.Call
	// stop detaches the call from its context.
	stop func() bool
	// isCompressed is set until the first read, which waits for the gzip header.
	isCompressed bool
}

func (b *responseBody) Read(buffer []byte) (int, error) {
	defer runtime.KeepAlive(b)

	if b.isCompressed {
		decoder, err := gzip.NewReader(b.Reader)
		if err != nil {
			return 0, err
		}
		b.Reader = decoder
		b.isCompressed = false
	}
	return b.Reader.Read(buffer)
}

func (b *responseBody) Close() error {
	b.stop()
	return b.call.Body.Close()
}
