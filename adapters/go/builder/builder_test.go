package main

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const (
	goMod   = "module example.com/app\n\ngo 1.22\n"
	command = "package main\n\nfunc main() {}\n"
	server  = "package main\n\nimport \"net/http\"\n\nfunc main() { http.ListenAndServe(\":80\", nil) }\n"
)

type files map[string]string

// project writes files into a new directory. Loading it runs go list, but compiles nothing.
func project(t *testing.T, contents files) request {
	t.Helper()
	t.Parallel()
	r := request{Project: filepath.Join(t.TempDir(), "my äpp"), Output: t.TempDir(), Cache: t.TempDir()}
	r.adapter, _ = filepath.Abs("..")

	for name, content := range contents {
		path := filepath.Join(r.Project, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o777), os.WriteFile(path, []byte(content), 0o666))
		if err != nil {
			t.Fatal(err)
		}
		r.Files = append(r.Files, name)
	}
	return r
}

func mustLoad(t *testing.T, r request) *program {
	t.Helper()
	p, err := r.findProgram(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func expectError(t *testing.T, r request, isUnsupported bool, text string) {
	t.Helper()
	_, err := r.run()
	if err == nil || !strings.Contains(err.Error(), text) || errors.As(err, new(unsupportedError)) != isUnsupported {
		t.Errorf("got %#v, want %q (unsupported: %t)", err, text, isUnsupported)
	}
}

func withImport(source, path string) string {
	return strings.Replace(source, "\n\n", "\n\nimport _ \""+path+"\"\n", 1)
}

// withModule adds a dependency that needs no download.
func withModule(path, source string, contents files) files {
	contents["go.mod"] = goMod + "require " + path + " v1.0.0\nreplace " + path + " => ./_dependency\n"
	contents["_dependency/go.mod"] = "module " + path + "\n"
	contents["_dependency/source.go"] = source
	return contents
}

func TestHTTPClientIsACommand(t *testing.T) {
	outcome, err := project(t, files{"go.mod": goMod, "main.go": withImport(command, "net/http")}).run()
	if err != nil || !outcome.Command {
		t.Errorf("got %+v, %v", outcome, err)
	}
}

func TestCommandOutsideTheRootNeedsABuildCommand(t *testing.T) {
	expectError(t, project(t, files{"go.mod": goMod, "cmd/tool/main.go": command}), false, "app.wasm ./cmd/tool")
}

func TestOnlyServerBelowCmdIsSelected(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "cmd/a/a.go": command, "cmd/b/b.go": server, "example/c.go": server})
	if name := mustLoad(t, r).name; name != "./cmd/b" {
		t.Errorf("got %s", name)
	}
}

func TestTwoServersNeedAnEntry(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "cmd/a/a.go": server, "cmd/b/b.go": server})
	expectError(t, r, false, "./cmd/a, ./cmd/b")

	r.Entry = "./cmd/b/b.go"
	if name := mustLoad(t, r).name; name != "./cmd/b" {
		t.Errorf("got %s", name)
	}
}

func TestProjectNeedsNoGoMod(t *testing.T) {
	if mustLoad(t, project(t, files{"main.go": "\uFEFF" + server})).startsServer == nil {
		t.Error("found no server")
	}
}

func TestFrameworkMayServe(t *testing.T) {
	framework := "package web\n\nimport \"net/http\"\n\nfunc Run() { http.ListenAndServe(\":80\", nil) }\n"
	r := project(t, withModule("example.com/web", framework, files{"main.go": withImport(command, "example.com/web")}))
	if !mustLoad(t, r).mayServe() {
		t.Error("found no server")
	}
}

func TestSyntaxErrorHasItsLocation(t *testing.T) {
	expectError(t, project(t, files{"go.mod": goMod, "main.go": server + "func {"}), false, "main.go:6:")
}

func TestTriggerNeedsItsHandler(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "main.go": server})
	r.Crons = []string{"* * * * *"}
	expectError(t, r, false, "func OnCron(")
}

func TestCgoIsUnsupported(t *testing.T) {
	contents := files{"main.go": withImport(server, "example.com/c")}
	r := project(t, withModule("example.com/c", "package c\n\nimport \"C\"\n", contents))
	expectError(t, r, true, "example.com/c (imported at main.go:3) needs cgo")
}

func TestDatabaseServerIsUnsupported(t *testing.T) {
	const driver = "github.com/lib/pq"
	r := project(t, withModule(driver, "package pq\n", files{"main.go": withImport(server, driver)}))
	expectError(t, r, true, "github.com/lib/pq (imported at main.go:3) needs sockets")
}

func TestClientCertificatesAreUnsupported(t *testing.T) {
	const source = "package main\n\nimport \"crypto/tls\"\n\n" +
		"var config = tls.Config{ClientAuth: tls.RequireAndVerifyClientCert}\n"
	r := project(t, files{"go.mod": goMod, "main.go": server, "tls.go": source})
	expectError(t, r, true, "tls.go:5 requires client certificates")
}

func TestSQLiteDriverIsReplaced(t *testing.T) {
	const driver = "github.com/mattn/go-sqlite3"
	source := withImport(server, driver)
	requirement := goMod + "require " + driver + " v1.14.22\n"

	for name, contents := range map[string]files{
		"module":    {"go.mod": requirement, "main.go": source},
		"workspace": {"go.work": "go 1.22\nuse ./api\n", "api/go.mod": requirement, "api/main.go": source},
		"vendor": {
			"go.mod": requirement, "main.go": source,
			"vendor/modules.txt":         "# " + driver + " v1.14.22\n## explicit\n" + driver + "\n",
			"vendor/" + driver + "/c.go": "package sqlite3\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			sources := mustLoad(t, project(t, contents)).find(driver).GoFiles
			if !slices.Equal(sources, []string{"sqlite3.go"}) {
				t.Errorf("got %v", sources)
			}
		})
	}
}

func TestDriverIsRegisteredBeforeEveryPackage(t *testing.T) {
	p := mustLoad(t, project(t, files{
		"go.mod": goMod, "main.go": withImport(server, "example.com/app/store"),
		"store/store.go": "package store\n\nimport _ \"database/sql\"\n",
	}))
	if err := p.importDriver(); err != nil {
		t.Fatal(err)
	}

	p.packages = nil
	if err := p.listPackages(); err != nil {
		t.Fatal(err)
	}
	if imports := p.find("example.com/app/store").Imports; !slices.Contains(imports, p.driverPath()) {
		t.Errorf("got %v", imports)
	}
}

func TestWarningsNameTheirCause(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "main.go": server, "more.go": `package main
import "os/exec"
func upgrade() { w.Hijack() }
func (w wrapper) Hijack() { net.Dial() }`})
	p := mustLoad(t, r)

	warnings := p.warnings(module("os/exec.(*Cmd).Start"))
	causes := []string{"os/exec (imported at more.go:2)", "more.go:3: Hijack"}
	if !slices.EqualFunc(warnings, causes, strings.Contains) {
		t.Errorf("got %q", warnings)
	}
}

func TestUnusedDatabaseAndTLSWithoutHostsAreSkipped(t *testing.T) {
	source := "package main\nfunc f() { open(`a`, \"sqlite\"); http.ListenAndServeTLS() }"
	r := project(t, files{"go.mod": goMod, "main.go": server, "old.db": sqliteHeader, "more.go": source})
	p := mustLoad(t, r)
	hasName := func(part skippedPart, name string) bool { return part.Name == name }

	if parts := r.skipped(p); !slices.EqualFunc(parts, []string{"ListenAndServeTLS", "old.db"}, hasName) {
		t.Errorf("got %q", parts)
	}
	r.HasHosts = true
	if parts := r.skipped(p); !slices.EqualFunc(parts, []string{"old.db"}, hasName) {
		t.Errorf("with hosts, got %q", parts)
	}
}

func TestServerOnARawListenerIsUnsupported(t *testing.T) {
	const source = "package main\n\nimport \"net\"\n\nfunc main() { net.Listen(\"tcp\", \":80\") }\n"
	expectError(t, project(t, files{"go.mod": goMod, "main.go": source}), true, "main.go:5: net.Listen needs sockets")
}

func TestCallsThatLoseDataOrClientsAreReported(t *testing.T) {
	for body, causes := range map[string][]string{
		`os.WriteFile("todos.json")`: {"more.go:2: os.WriteFile writes a file"},
		`open("sqlite", ":memory:")`: {"more.go:2: an in-memory database"},
		`net.Listen().Accept()`:      {"more.go:2: Accept needs sockets"},
		`http.Serve(net.Listen())`:   nil,
	} {
		t.Run(body, func(t *testing.T) {
			source := "package main\nfunc f() {" + body + "}"
			r := project(t, files{"go.mod": goMod, "main.go": server, "more.go": source})
			p := mustLoad(t, r)

			warnings := p.warnings(nil)
			if !slices.EqualFunc(warnings, causes, strings.Contains) {
				t.Errorf("got %q", warnings)
			}
		})
	}
}

func TestGodotenvGetsAnEmptyFile(t *testing.T) {
	contents := files{"main.go": withImport(server, dotenvModule), ".env": "TOKEN=secret\n"}
	r := project(t, withModule(dotenvModule, "package godotenv\n", contents))
	p := mustLoad(t, r)

	layers, err := r.dotenvLayers(p)
	if err != nil || len(layers) != 1 {
		t.Fatalf("got %v, %v", layers, err)
	}
	if content, err := os.ReadFile(layers[0]["app/.env"]); err != nil || len(content) > 0 {
		t.Errorf("got %q, %v", content, err)
	}
}

func TestUnavailableToolchainNamesTheRemedy(t *testing.T) {
	// This mode searches PATH, and downloads nothing.
	t.Setenv("GOTOOLCHAIN", "path")
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "go.mod"), []byte("module app\n\ngo 1.999.0\n"), 0o666); err != nil {
		t.Fatal(err)
	}

	_, err := request{}.findToolchain(dir)
	if err == nil || !strings.Contains(err.Error(), "lines of go.mod") || !strings.Contains(err.Error(), "go1.999.0") {
		t.Errorf("got %v", err)
	}
}

func TestDownloadedToolchainIsCopied(t *testing.T) {
	r := project(t, files{"toolchain/bin/go": "binary"})
	for range 2 {
		tools := toolchain{GOMODCACHE: r.Project, GOROOT: filepath.Join(r.Project, "toolchain")}
		if err := tools.leaveModuleCache(r.Cache); err != nil {
			t.Fatal(err)
		}
		content, _ := os.ReadFile(tools.command)
		if string(content) != "binary" || !strings.HasPrefix(tools.GOROOT, r.Cache) {
			t.Errorf("got %q in %s", content, tools.GOROOT)
		}
	}
}

func TestOldToolchainExportsNoFunctions(t *testing.T) {
	for version, expected := range map[string]bool{"go1.23.4": false, "go1.24rc1": true, "go1.26.3 X:nodwarf5": true} {
		if tools := (toolchain{GOVERSION: version}); tools.exportsFunctions() != expected {
			t.Errorf("%s: want %t", version, expected)
		}
	}
}

func TestCompileErrorNamesThePlatformOnlyIfItMatters(t *testing.T) {
	p := mustLoad(t, project(t, files{"go.mod": goMod, "src/main.go": command, "db/db.go": "package db"}))
	for output, want := range map[string]string{
		"../db/db.go:3:1: undefined: User":         "./src does not compile\ndb/db.go:3:1: undefined: User",
		"./main.go:3:1: undefined: syscall.Setsid": "./src does not compile for GOOS=wasip1\nsrc/main.go:3:1:",
	} {
		if got := p.explain(errors.New(output)).Error(); !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
