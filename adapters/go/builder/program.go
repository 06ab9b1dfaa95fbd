package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A program is a main package and its dependencies.
type program struct {
	// name is the package's directory in messages.
	name      string
	project   string
	isLinux   bool
	toolchain *toolchain
	overlay   *overlay
	// packages are in dependency order, so the main package is last.
	packages []*goPackage

	sources
}

// A goPackage is an entry in the output of go list.
type goPackage struct {
	ImportPath, Name, Dir   string
	Standard                bool
	Module                  *struct{ Main bool }
	GoFiles, IgnoredGoFiles []string
	CgoFiles, Imports       []string
	Error                   *struct{ Pos, Err string }
}

// load also returns the program if only its sources or dependencies have an error.
func (r request) load(dir, scratch string) (*program, error) {
	t, err := r.findToolchain(filepath.Join(r.Project, dir))
	if err != nil {
		return nil, err
	}
	o, err := newOverlay(r, t, scratch)
	if err != nil {
		return nil, err
	}
	p := &program{name: "./" + dir, project: r.Project, isLinux: r.isLinux(), toolchain: t, overlay: o}
	if dir == "." {
		p.name = "package main"
	}

	if err := p.listPackages(); err != nil {
		return nil, err
	}
	p.sources = sources{imports: map[string]*location{}, uses: map[string]*location{}}
	for _, pkg := range p.packages {
		if p.owns(pkg) {
			for _, name := range pkg.GoFiles {
				path := filepath.Join(pkg.Dir, name)
				p.scan(pkg, path, p.relative(path))
			}
		}
	}
	return p, p.loadError()
}

func (p *program) listPackages() error {
	overlay, err := p.overlay.flag()
	if err != nil {
		return err
	}
	const fields = "-json=ImportPath,Name,Dir,Standard,Module,GoFiles,IgnoredGoFiles,CgoFiles,Imports,Error"
	output, err := p.toolchain.run("list", overlay, "-e", "-deps", "-buildvcs=false", fields, ".")
	if err != nil {
		return err
	}

	for decoder := json.NewDecoder(bytes.NewReader(output)); decoder.More(); {
		var pkg goPackage
		if err := decoder.Decode(&pkg); err != nil {
			return fmt.Errorf("failed to parse the output of go list: %w", err)
		}
		p.packages = append(p.packages, &pkg)
	}
	return nil
}

func (p *program) loadError() error {
	for _, pkg := range p.packages {
		if pkg.Error == nil {
			continue
		}
		if err := p.checkCgo(pkg); err != nil && !p.isLinux {
			return err
		}
		if len(pkg.GoFiles) == 0 && len(pkg.IgnoredGoFiles) > 0 && !p.isLinux {
			return unsupported("%s has no files for GOOS=wasip1", p.describe(pkg.ImportPath))
		}
		return errors.New(strings.TrimPrefix(pkg.Error.Pos+": "+pkg.Error.Err, ": "))
	}
	return p.syntaxError
}

// mayServe reports whether the app, or a dependency such as a framework, has code that starts an http.Server. Only the
// linker shows whether main reaches it.
func (p *program) mayServe() bool {
	if p.startsServer != nil {
		return true
	}
	for _, pkg := range p.packages {
		if pkg.Standard || !slices.Contains(pkg.Imports, "net/http") {
			continue
		}
		for _, name := range pkg.GoFiles {
			source, _ := os.ReadFile(filepath.Join(pkg.Dir, name))
			if bytes.Contains(source, []byte("http.Server")) || bytes.Contains(source, []byte("http.ListenAndServe")) {
				return true
			}
		}
	}
	return false
}

func (p *program) hasHandler() bool { return p.onMessage != nil || p.onCron != nil }

func (p *program) main() *goPackage { return p.packages[len(p.packages)-1] }

func (p *program) owns(pkg *goPackage) bool {
	return pkg.Module != nil && pkg.Module.Main && !strings.HasPrefix(pkg.ImportPath, p.overlay.importPath()+"/")
}

func (p *program) find(importPath string) *goPackage {
	for _, pkg := range p.packages {
		if pkg.ImportPath == importPath {
			return pkg
		}
	}
	return nil
}

// describe names a package, and the import in the app's own code that leads to it.
func (p *program) describe(importPath string) string {
	via := importPath
	// The bound ends the search in an import cycle.
	for range p.packages {
		if at := p.imports[via]; at != nil && via == importPath {
			return fmt.Sprintf("%s (imported at %s)", importPath, at)
		} else if at != nil {
			return fmt.Sprintf("%s (imported through %s at %s)", importPath, via, at)
		}

		isImporter := func(pkg *goPackage) bool { return !pkg.Standard && slices.Contains(pkg.Imports, via) }
		if index := slices.IndexFunc(p.packages, isImporter); index >= 0 {
			via = p.packages[index].ImportPath
		}
	}
	return importPath
}

func (p *program) relative(path string) string {
	if relative, err := filepath.Rel(p.project, path); err == nil {
		return filepath.ToSlash(relative)
	}
	return path
}
