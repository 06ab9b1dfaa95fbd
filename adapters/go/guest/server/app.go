// Package server runs the app's main function, and passes calls to the handlers of its http.Server.
package server

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"time"
)

const (
	healthPath = "/.well-known/coracle/health"

	// slowStart is when the wait for main is logged, and startTimeout when the call fails.
	slowStart    = 2 * time.Second
	startTimeout = 60 * time.Second

	// settleTimeout is how long main has to start further servers, after its first one.
	settleTimeout = time.Second
)

// An App is a program and the servers that it has started.
type App struct {
	Main      func()
	OnMessage func(topic string, payload []byte) error
	OnCron    func(scheduled time.Time) error
	// ServesHTTP is set if the program has code that starts a server.
	ServesHTTP bool
	// Port is the container's HTTP port.
	Port int
	// Settle runs the other goroutines until they are idle, or until the timeout.
	Settle func(timeout time.Duration) bool

	// changed signals that main has returned or started a server.
	changed  chan struct{}
	isLoaded bool

	mutex       sync.Mutex
	servers     []*listeningServer
	hasReturned bool
}

type listeningServer struct {
	*http.Server
	port int
	ctx  context.Context
}

// AddServer records a server that is about to accept from listener, which is in memory and gets no connections.
func (a *App) AddServer(server *http.Server, listener net.Listener) {
	ctx := context.Background()
	if server.BaseContext != nil {
		base := server.BaseContext(listener)
		server.BaseContext = func(net.Listener) context.Context { return base }
		ctx = base
	}
	ctx = context.WithValue(ctx, http.ServerContextKey, server)
	added := &listeningServer{Server: server, ctx: context.WithValue(ctx, http.LocalAddrContextKey, listener.Addr())}
	if address, ok := listener.Addr().(*net.TCPAddr); ok {
		added.port = address.Port
	}

	a.update(func() {
		// A server that is started again replaces its predecessor.
		a.servers = slices.DeleteFunc(a.servers, func(other *listeningServer) bool { return other.port == added.port })
		a.servers = append(a.servers, added)
	})
}

// ListensOn reports whether target names one of the app's own servers.
func (a *App) ListensOn(target *url.URL) bool {
	a.mutex.Lock()
	defer a.mutex.Unlock()

	hasPort := func(server *listeningServer) bool { return strconv.Itoa(server.port) == target.Port() }
	host := target.Hostname()
	return (host == "localhost" || host == "127.0.0.1") && slices.ContainsFunc(a.servers, hasPort)
}

// HandleRequest responds to one request.
func (a *App) HandleRequest(host Host, incoming Incoming) {
	var server *listeningServer
	err := a.load()
	if err == nil {
		server, err = a.selectServer()
	}

	switch {
	case err != nil:
		log.Printf("coracle: failed to start the app: %v", err)
		host.Respond(http.StatusInternalServerError, nil, false)
	case incoming.Target == healthPath:
		host.Respond(http.StatusOK, nil, false)
	case server == nil:
		host.Respond(http.StatusNotFound, nil, false)
	default:
		server.serve(host, incoming)
	}
}

// HandleMessage calls OnMessage.
func (a *App) HandleMessage(topic string, payload []byte) error {
	return a.invoke("OnMessage", a.OnMessage != nil, func() error { return a.OnMessage(topic, payload) })
}

// HandleTick calls OnCron.
func (a *App) HandleTick(scheduled time.Time) error {
	return a.invoke("OnCron", a.OnCron != nil, func() error { return a.OnCron(scheduled) })
}

func (a *App) invoke(name string, isDefined bool, handler func() error) (err error) {
	if !isDefined {
		return fmt.Errorf("package main has no function %s", name)
	}
	if err := a.load(); err != nil {
		return fmt.Errorf("failed to start the app: %w", err)
	}

	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic in %s: %v", name, cause)
			log.Printf("%v\n%s", err, debug.Stack())
		}
	}()
	return handler()
}

// load starts main on the first call, and waits until it has done its setup.
func (a *App) load() error {
	if a.isLoaded {
		return nil
	}
	if a.changed == nil {
		a.changed = make(chan struct{}, 1)
		go a.runMain()
	}

	if !a.ServesHTTP {
		// Without a server, the setup has ended when main returns or blocks.
		a.Settle(startTimeout)
	} else if err := a.awaitServer(); err != nil {
		return err
	} else {
		a.Settle(settleTimeout)
	}
	a.isLoaded = true
	return nil
}

func (a *App) runMain() {
	a.Main()

	// A program ends with main, as after Server.Shutdown. The next request gets a new instance.
	if a.isLoaded && a.ServesHTTP {
		os.Exit(0)
	}
	a.update(func() { a.hasReturned = true })
}

func (a *App) awaitServer() error {
	notice := time.AfterFunc(slowStart, func() { log.Print("coracle: waiting for main to start an HTTP server") })
	defer notice.Stop()
	timeout := time.NewTimer(startTimeout)
	defer timeout.Stop()

	for {
		a.mutex.Lock()
		isReady := len(a.servers) > 0 || a.hasReturned
		a.mutex.Unlock()
		if isReady {
			return nil
		}

		select {
		case <-a.changed:
		case <-timeout.C:
			return fmt.Errorf("main has started no HTTP server in %v", startTimeout)
		}
	}
}

// selectServer returns nil if the app has only message or cron handlers.
func (a *App) selectServer() (*listeningServer, error) {
	a.mutex.Lock()
	defer a.mutex.Unlock()

	var ports []int
	for _, server := range a.servers {
		if server.port == a.Port || len(a.servers) == 1 {
			return server, nil
		}
		ports = append(ports, server.port)
	}

	switch {
	case len(ports) > 0:
		slices.Sort(ports)
		return nil, fmt.Errorf("it has servers on the ports %v; select one with `port` in coracle.toml", ports)
	case a.OnMessage == nil && a.OnCron == nil:
		return nil, errors.New("main returned without starting an HTTP server")
	}
	return nil, nil
}

func (a *App) update(change func()) {
	a.mutex.Lock()
	defer a.mutex.Unlock()

	change()
	select {
	case a.changed <- struct{}{}:
	default:
	}
}
