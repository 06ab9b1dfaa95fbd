package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

// cToolFailure matches the errors of a missing header or static library, as opposed to mistakes in Go code.
var cToolFailure = regexp.MustCompile(`fatal error: |pkg-config|link: running `)

// buildLinux compiles a static binary. It uses cgo only if the program needs it, because that rules out cross-compiling.
func (r request) buildLinux(scratch string) (result, error) {
	p, err := r.findProgram(scratch)
	if err != nil {
		return result{}, err
	}
	path := filepath.Join(r.Output, "linux-"+r.Architecture, "app")
	defer showProgress("linux/"+r.Architecture, !exists(path))()

	cgoPackages := slices.DeleteFunc(slices.Clone(p.packages), func(pkg *goPackage) bool {
		return pkg.Standard || len(pkg.CgoFiles) == 0
	})
	index := slices.IndexFunc(cgoPackages, p.failsWithoutCgo)
	if index >= 0 {
		return result{Binary: path}, r.linkWithCgo(p, path, cgoPackages[index])
	}

	// Other packages with cgo have a fallback, or do not compile without it.
	err = p.linkLinux(path, false)
	if err != nil && len(cgoPackages) > 0 {
		return result{Binary: path}, r.linkWithCgo(p, path, cgoPackages[0])
	}
	return result{Binary: path}, err
}

// failsWithoutCgo reports whether a package that uses cgo may compile without it, and then fail at run time.
// mattn/go-sqlite3 and its forks register a stub.
func (p *program) failsWithoutCgo(pkg *goPackage) bool {
	return p.owns(pkg) || strings.Contains(pkg.ImportPath, "sqlite") || strings.Contains(pkg.ImportPath, "sqlcipher")
}

func (r request) linkWithCgo(p *program, path string, cause *goPackage) error {
	needs := p.describe(cause.ImportPath) + " needs cgo"
	if runtime.GOOS != "linux" || runtime.GOARCH != r.Architecture {
		return unsupported("%s, so it can only be built on linux/%s", needs, r.Architecture)
	}

	compiler, err := p.toolchain.run("env", "CC")
	if err != nil {
		return err
	}
	name, _, _ := strings.Cut(strings.TrimSpace(string(compiler)), " ")
	if _, err := exec.LookPath(name); err != nil {
		// Some distributions of Go default to a compiler that they do not include.
		if _, err := exec.LookPath("cc"); err != nil {
			return unsupported("%s, but no C compiler is installed", needs)
		}
		p.toolchain.variables = append(p.toolchain.variables, "CC=cc")
	}

	err = p.linkLinux(path, true)
	if err != nil && cToolFailure.MatchString(err.Error()) {
		return unsupported("%s, and cannot be linked statically on this host\n%w", needs, err)
	}
	return err
}

func (p *program) linkLinux(path string, usesCgo bool) error {
	// The binary needs neither glibc's name service modules nor the image's time zone database.
	tags := "-tags=netgo,osusergo,timetzdata"
	linkerFlags := "-ldflags=-s -w"
	cgo := "CGO_ENABLED=0"
	if usesCgo {
		tags += ",sqlite_omit_load_extension"
		linkerFlags += " -linkmode=external -extldflags=-static"
		cgo = "CGO_ENABLED=1"
	}

	// The overlay is empty, unless the project has no go.mod.
	overlay, err := p.overlay.flag()
	if err != nil {
		return err
	}
	tools := *p.toolchain
	tools.variables = append(slices.Clone(tools.variables), cgo)
	_, err = tools.run("build", overlay, "-trimpath", "-buildvcs=false", tags, linkerFlags, "-o", path, ".")
	if err != nil {
		return fmt.Errorf("%s does not compile\n%w", p.name, p.withProjectPaths(err))
	}
	return nil
}
