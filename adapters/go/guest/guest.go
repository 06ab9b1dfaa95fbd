//go:build wasip1

// Package guest runs an ordinary Go program as a component. The builder imports it into the main package.
package guest

import (
	"log"
	"net"
	"net/http"
	"os"
	_ "unsafe" // for go:linkname

	"coracle.dev/adapter/guest/server"
	"coracle.dev/adapter/guest/wasi"
)

// App is the program. The builder's file in the main package fills it in.
var App = server.App{Settle: wasi.Settle}

//go:linkname onServe net/http.coracleOnServe
func onServe(hook func(*http.Server, net.Listener))

func init() {
	onServe(App.AddServer)
	wasi.HandleMessage = App.HandleMessage
	wasi.HandleTick = App.HandleTick
	wasi.RunTask = func() {
		onServe(func(*http.Server, net.Listener) {
			log.Fatalf("coracle: failed to run the task %q: main starts a server instead; check os.Args first", os.Args)
		})
		App.Main()
	}
	wasi.HandleRequest = func(exchange *wasi.Exchange) {
		App.HandleRequest(exchange, server.Incoming{
			Method:    exchange.Method,
			Target:    exchange.Target,
			Authority: exchange.Authority,
			IsHTTPS:   exchange.IsHTTPS,
			Header:    exchange.Header,
			Body:      func() server.Body { return exchange.Body() },
		})
	}
}
