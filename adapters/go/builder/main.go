// The builder compiles a Go project into a core module for the world of adapters/wit, or into a Linux binary. It reads a
// JSON request from stdin, and writes a JSON result to stdout. It must compile with Go 1.22, which still builds commands.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
)

type request struct {
	Action       string   `json:"action"`
	Architecture string   `json:"architecture"`
	Project      string   `json:"project"`
	Cache        string   `json:"cache"`
	Output       string   `json:"output"`
	Entry        string   `json:"entry"`
	Files        []string `json:"files"`
	Port         int      `json:"port"`
	HasHosts     bool     `json:"has_hosts"`
	HasMessages  bool     `json:"has_messages"`
	Crons        []string `json:"crons"`
	CacheOnly    []string `json:"cache_only"`

	// adapter is the directory of this module.
	adapter string
}

type result struct {
	Binary      string        `json:"binary,omitempty"`
	Component   string        `json:"component,omitempty"`
	Layers      []layer       `json:"layers,omitempty"`
	Command     bool          `json:"command,omitempty"`
	Warnings    []string      `json:"warnings,omitempty"`
	Skipped     []skippedPart `json:"skipped,omitempty"`
	Error       string        `json:"error,omitempty"`
	Unsupported bool          `json:"unsupported,omitempty"`
}

// A skippedPart fails the build unless build.skip has its name.
type skippedPart struct {
	Name    string `json:"name"`
	Problem string `json:"problem"`
}

// A layer maps paths in the image to files on this host.
type layer map[string]string

// An unsupportedError means that the program needs another target: Linux instead of WASI, or else a Dockerfile.
type unsupportedError struct{ error }

func unsupported(format string, arguments ...any) error {
	return unsupportedError{fmt.Errorf(format, arguments...)}
}

func main() {
	log.SetFlags(0)
	var r request
	err := json.NewDecoder(os.Stdin).Decode(&r)
	if err == nil {
		r.adapter, err = os.Getwd()
	}
	if err != nil {
		log.Fatalf("failed to read the request: %v", err)
	}

	outcome, err := r.run()
	if err != nil {
		outcome = result{Error: err.Error(), Unsupported: errors.As(err, new(unsupportedError))}
	}
	if err := json.NewEncoder(os.Stdout).Encode(outcome); err != nil {
		log.Fatalf("failed to write the result: %v", err)
	}
}

func (r request) run() (result, error) {
	scratch, err := os.MkdirTemp("", "coracle-go-")
	if err != nil {
		return result{}, err
	}
	defer os.RemoveAll(scratch)

	switch r.Action {
	case "", "wasm":
		return r.buildWasm(scratch)
	case "check":
		return result{}, r.check(scratch)
	case "compile":
		return r.buildLinux(scratch)
	}
	return result{}, fmt.Errorf("the Go builder has no action %q", r.Action)
}

func (r request) isLinux() bool { return r.Action == "compile" }

// platform returns GOOS and GOARCH.
func (r request) platform() (system, architecture string) {
	if r.isLinux() {
		return "linux", r.Architecture
	}
	return "wasip1", "wasm"
}

func (r request) buildWasm(scratch string) (result, error) {
	p, err := r.findProgram(scratch)
	if err != nil {
		return result{}, err
	}
	if err := r.checkTriggers(p); err != nil {
		return result{}, err
	}
	if !p.mayServe() && !p.hasHandler() {
		return r.command(p)
	}
	if !p.toolchain.exportsFunctions() {
		if p.startsServer == nil && !p.hasHandler() {
			outcome, err := r.command(p)
			outcome.Warnings = []string{fmt.Sprintf("building a command; if it serves HTTP, %v", p.toolchain.tooOld())}
			return outcome, err
		}
		return result{}, p.toolchain.tooOld()
	}
	if err := p.checkDependencies(); err != nil {
		return result{}, err
	}

	path := filepath.Join(r.Output, "app.wasm")
	module, err := r.compile(p, path)
	if err != nil {
		return result{}, err
	}
	if !module.has(serveFunction) && !p.hasHandler() {
		return r.command(p)
	}
	// A command has only one instance.
	if err := r.checkState(p); err != nil {
		return result{}, err
	}

	layers, err := r.dotenvLayers(p)
	return result{Component: path, Layers: layers, Warnings: p.warnings(module), Skipped: r.skipped(p)}, err
}

// dotenvLayers adds an empty .env, because many apps exit if godotenv.Load fails. The project's file has secrets, so it
// stays out of the image.
func (r request) dotenvLayers(p *program) ([]layer, error) {
	if p.find(dotenvModule) == nil {
		return nil, nil
	}
	path := filepath.Join(r.Output, "empty.env")
	return []layer{{"app/.env": path}}, os.WriteFile(path, nil, 0o666)
}

func (r request) checkTriggers(p *program) error {
	if r.HasMessages && p.onMessage == nil {
		return fmt.Errorf("a message trigger needs `func OnMessage(topic string, payload []byte) error` in %s", p.name)
	}
	if len(r.Crons) > 0 && p.onCron == nil {
		return fmt.Errorf("a cron trigger needs `func OnCron(scheduled time.Time) error` in %s", p.name)
	}
	return nil
}

// command hands a program without handlers back to the client, which builds the root package.
func (r request) command(p *program) (result, error) {
	if err := p.checkOtherServers(); err != nil {
		return result{}, err
	}

	const cause = "starts no net/http server and has no handler"
	switch {
	case p.toolchain.GOMOD == "":
		return result{}, fmt.Errorf("%s %s; to build it as a command, run `go mod init app`", p.name, cause)
	case p.toolchain.dir != r.Project:
		return result{}, fmt.Errorf(`%[1]s %s; to run it as a command, set build.output = "app.wasm" and `+
			`build.command = "GOOS=wasip1 GOARCH=wasm go build -o app.wasm %[1]s" in coracle.toml`, p.name, cause)
	}
	return result{Command: true}, nil
}
