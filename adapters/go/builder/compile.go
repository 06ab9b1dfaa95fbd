package main

import (
	"bytes"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

const (
	serveFunction    = "net/http.(*Server).Serve\x00"
	progressInterval = 10 * time.Second
)

// failedPackage matches the heading of a package's errors in the output of go build.
var failedPackage = regexp.MustCompile(`(?m)^# (\S+)`)

// sourcePath matches the file of a compile error, which is relative to the main package.
var sourcePath = regexp.MustCompile(`(?m)^[^:\n]+\.go`)

// platformName matches a use of the packages whose contents depend on GOOS.
var platformName = regexp.MustCompile(`\b(syscall|unix|windows)\.`)

// A module is a linked program. Even when stripped, it has the names of its functions, for stack traces.
type module []byte

func (m module) has(function string) bool { return bytes.Contains(m, []byte(function)) }

// compile links the program and the adapter into the file path.
func (r request) compile(p *program, path string) (module, error) {
	if err := p.toolchain.leaveModuleCache(r.Cache); err != nil {
		return nil, err
	}
	if err := p.overlay.addTree("_std", filepath.Join(p.toolchain.GOROOT, "src")); err != nil {
		return nil, err
	}
	if err := p.preserveExitCodes(); err != nil {
		return nil, err
	}
	if err := p.importDriver(); err != nil {
		return nil, err
	}
	defer showProgress("WebAssembly", !exists(path))()

	linked, err := r.link(p, path, p.mayServe())
	// The adapter must not wait for a server that main cannot start.
	if err == nil && p.hasHandler() && p.mayServe() && !linked.has(serveFunction) {
		return r.link(p, path, false)
	}
	return linked, err
}

func (r request) link(p *program, path string, servesHTTP bool) (module, error) {
	if err := p.overlay.add(filepath.Join(p.main().Dir, adapterDir+".go"), p.glue(r.Port, servesHTTP)); err != nil {
		return nil, err
	}
	overlay, err := p.overlay.flag()
	if err != nil {
		return nil, err
	}

	// Without paths and VCS data, the same sources give the same module.
	_, err = p.toolchain.run("build", overlay, "-buildmode=c-shared", "-trimpath", "-buildvcs=false",
		fmt.Sprintf("-gcflags=%s/guest/...=-lang=%s", p.overlay.importPath(), adapterLanguage),
		fmt.Sprintf("-ldflags=-s -w -X os.coraclePort=%d", r.Port), "-o", path, ".")
	if err != nil {
		return nil, p.explain(err)
	}
	return os.ReadFile(path)
}

// preserveExitCodes patches os.Exit, which has no hook.
func (p *program) preserveExitCodes() error {
	path := filepath.Join(p.toolchain.GOROOT, "src", "os", "proc.go")
	source, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	const exit = "syscall.Exit(code)"
	return p.overlay.add(path, bytes.Replace(source, []byte(exit), []byte("coracleExit(uint32(uint8(code))); "+exit), 1))
}

func (p *program) driverPath() string { return p.overlay.importPath() + "/guest/sqlite" }

// importDriver adds the SQLite driver to each of the app's packages, whose variables may open a database.
func (p *program) importDriver() error {
	if p.find("database/sql") == nil {
		return nil
	}
	for _, pkg := range p.packages {
		if p.owns(pkg) {
			source := fmt.Sprintf("package %s\n\nimport _ %q\n", pkg.Name, p.driverPath())
			if err := p.overlay.add(filepath.Join(pkg.Dir, adapterDir+"_driver.go"), []byte(source)); err != nil {
				return err
			}
		}
	}
	return nil
}

// glue returns the file that connects the main package to the adapter.
func (p *program) glue(port int, servesHTTP bool) []byte {
	var file bytes.Buffer
	fmt.Fprintf(&file, "package main\n\nimport _coracle %q\n", p.overlay.importPath()+"/guest")
	fmt.Fprintf(&file, "\nfunc init() {\n_coracle.App.Port = %d\n_coracle.App.ServesHTTP = %t\n", port, servesHTTP)
	file.WriteString("_coracle.App.Main = main\n")
	// The directive makes the compiler report a wrong signature at the handler.
	assign := func(name string, at *location) {
		if at != nil {
			fmt.Fprintf(&file, "//line %s:%d\n_coracle.App.%[3]s = %[3]s\n", filepath.Base(at.path), at.line, name)
		}
	}
	assign("OnMessage", p.onMessage)
	assign("OnCron", p.onCron)
	file.WriteString("}\n")
	return file.Bytes()
}

// withProjectPaths makes the files of compile errors relative to the project.
func (p *program) withProjectPaths(err error) error {
	return errors.New(sourcePath.ReplaceAllStringFunc(err.Error(), func(path string) string {
		if file := filepath.Join(p.toolchain.dir, path); exists(file) {
			return p.relative(file)
		}
		return path
	}))
}

// explain adds the cause to compile errors that are not mistakes in the app's code.
func (p *program) explain(err error) error {
	err = p.withProjectPaths(err)
	for _, heading := range failedPackage.FindAllStringSubmatch(err.Error(), -1) {
		pkg := p.find(heading[1])
		if pkg == nil || pkg.Standard || strings.HasPrefix(pkg.ImportPath, p.overlay.importPath()+"/") {
			return fmt.Errorf("the adapter does not support %s; upgrade coracle, or set GOTOOLCHAIN to an older Go\n%w",
				p.toolchain.GOVERSION, err)
		}
		if err := p.checkCgo(pkg); err != nil {
			return err
		}

		for _, shim := range sqliteShims {
			if p.imports[shim.module] != nil && strings.Contains(err.Error(), "undefined: sqlite") {
				err = errors.Join(err, fmt.Errorf("the replacement for %s has only its driver and errors", shim.module))
			}
		}
		if !p.owns(pkg) {
			return unsupported("%s does not compile for GOOS=wasip1; a later version may (`go get %s@latest`)\n%w",
				p.describe(pkg.ImportPath), pkg.ImportPath, err)
		}
	}

	hasIgnoredFiles := func(pkg *goPackage) bool { return p.owns(pkg) && len(pkg.IgnoredGoFiles) > 0 }
	if platformName.MatchString(err.Error()) || slices.ContainsFunc(p.packages, hasIgnoredFiles) {
		return fmt.Errorf("%s does not compile for GOOS=wasip1\n%w", p.name, err)
	}
	return fmt.Errorf("%s does not compile\n%w", p.name, err)
}

// showProgress reports a slow build until the returned function is called.
func showProgress(target string, isFirstBuild bool) (stop func()) {
	if isFirstBuild {
		log.Printf("Compiling the app and its dependencies for %s", target)
	}

	done := make(chan struct{})
	go func() {
		for elapsed := progressInterval; ; elapsed += progressInterval {
			select {
			case <-done:
				return
			case <-time.After(progressInterval):
				log.Printf("Still compiling (%v)", elapsed)
			}
		}
	}()
	return func() { close(done) }
}
