package main

import (
	"fmt"
	"go/build"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

var serverNames = []string{"api", "app", "http", "server", "web"}

// findProgram loads build.entry, else the root package, else the only main package or the only server. Those below cmd
// take precedence over others, such as examples.
func (r request) findProgram(scratch string) (*program, error) {
	if r.Entry != "" {
		dir := filepath.ToSlash(r.Entry)
		if strings.HasSuffix(dir, ".go") {
			dir = path.Dir(dir)
		}
		if !r.isMainPackage(filepath.Join(r.Project, dir)) {
			return nil, fmt.Errorf("build.entry: %s is not the directory of a main package", r.Entry)
		}
		return r.load(path.Clean(dir), scratch)
	}
	if r.isMainPackage(r.Project) {
		return r.load(".", scratch)
	}

	dirs := r.mainPackages()
	isOutsideCmd := func(dir string) bool { return !strings.HasPrefix(dir+"/", "cmd/") }
	if commands := slices.DeleteFunc(slices.Clone(dirs), isOutsideCmd); len(commands) > 0 {
		dirs = commands
	}
	switch len(dirs) {
	case 0:
		system, _ := r.platform()
		return nil, fmt.Errorf("the project has no main package for GOOS=%s", system)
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
		case p.isLinux && p.checkOtherServers() != nil:
			indirect = append(indirect, p)
		}
	}
	if len(direct) == 0 {
		direct = indirect
	}
	// Tools such as cmd/migrate often import the server's packages.
	if len(direct) > 1 {
		isTool := func(p *program) bool { return !slices.Contains(serverNames, path.Base(p.name)) }
		direct = slices.DeleteFunc(direct, isTool)
	}
	if len(direct) != 1 {
		names := "./" + strings.Join(dirs, ", ./")
		return nil, fmt.Errorf("set build.entry in coracle.toml to one of the main packages: %s", names)
	}
	return direct[0], direct[0].loadError()
}

// mainPackages returns directories relative to the project, with slashes.
func (r request) mainPackages() (dirs []string) {
	fs.WalkDir(os.DirFS(r.Project), ".", func(dir string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.IsDir() || dir == "." {
			return nil
		}
		if name := entry.Name(); name[0] == '.' || name[0] == '_' ||
			name == "vendor" || name == "testdata" || name == "node_modules" {
			return fs.SkipDir
		}

		if r.isMainPackage(filepath.Join(r.Project, dir)) {
			dirs = append(dirs, dir)
		}
		return nil
	})
	return dirs
}

// isMainPackage ignores errors in the files, which the compiler reports later.
func (r request) isMainPackage(dir string) bool {
	context := build.Default
	context.GOOS, context.GOARCH = r.platform()
	context.CgoEnabled = true

	p, _ := context.ImportDir(dir, 0)
	return p.IsCommand() && len(p.GoFiles)+len(p.CgoFiles) > 0
}
