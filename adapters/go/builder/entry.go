package main

import (
	"errors"
	"fmt"
	"go/build"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// findProgram loads build.entry, else the root package, else the only main package or the only server. Those below cmd
// take precedence over others, such as examples.
func (r request) findProgram(scratch string) (*program, error) {
	if r.Entry != "" {
		dir := filepath.ToSlash(r.Entry)
		if strings.HasSuffix(dir, ".go") {
			dir = path.Dir(dir)
		}
		if !isMainPackage(filepath.Join(r.Project, dir)) {
			return nil, fmt.Errorf("build.entry: %s is not the directory of a main package", r.Entry)
		}
		return r.load(path.Clean(dir), scratch)
	}
	if isMainPackage(r.Project) {
		return r.load(".", scratch)
	}

	dirs := mainPackages(r.Project)
	isOutsideCmd := func(dir string) bool { return !strings.HasPrefix(dir+"/", "cmd/") }
	if commands := slices.DeleteFunc(slices.Clone(dirs), isOutsideCmd); len(commands) > 0 {
		dirs = commands
	}
	switch len(dirs) {
	case 0:
		return nil, errors.New("the project has no main package for GOOS=wasip1")
	case 1:
		return r.load(dirs[0], scratch)
	}

	// Every program may import a framework, so the project's own call of net/http is the better evidence.
	var direct, indirect []*program
	for _, dir := range dirs {
		switch p, err := r.load(dir, scratch); {
		case p == nil:
			return nil, err
		case p.startsServer != nil || p.hasHandler():
			direct = append(direct, p)
		case p.mayServe():
			indirect = append(indirect, p)
		}
	}
	if len(direct) == 0 {
		direct = indirect
	}
	if len(direct) != 1 {
		names := "./" + strings.Join(dirs, ", ./")
		return nil, fmt.Errorf("set build.entry in coracle.toml to one of the main packages: %s", names)
	}
	return direct[0], direct[0].loadError()
}

// mainPackages returns directories relative to root, with slashes.
func mainPackages(root string) (dirs []string) {
	fs.WalkDir(os.DirFS(root), ".", func(dir string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.IsDir() || dir == "." {
			return nil
		}
		if name := entry.Name(); name[0] == '.' || name[0] == '_' ||
			name == "vendor" || name == "testdata" || name == "node_modules" {
			return fs.SkipDir
		}

		if isMainPackage(filepath.Join(root, dir)) {
			dirs = append(dirs, dir)
		}
		return nil
	})
	return dirs
}

// isMainPackage ignores errors in the files, which the compiler reports later.
func isMainPackage(dir string) bool {
	context := build.Default
	context.GOOS = "wasip1"
	context.GOARCH = "wasm"
	context.CgoEnabled = true

	p, _ := context.ImportDir(dir, 0)
	return p.IsCommand() && len(p.GoFiles)+len(p.CgoFiles) > 0
}
