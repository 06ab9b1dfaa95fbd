package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
)

const (
	adapterModule = "coracle.dev/adapter"
	// adapterDir is where the adapter appears in the app's module. As part of that, it needs no entry in go.mod,
	// go.work or the vendor directory.
	adapterDir = "coracle_adapter"
	// adapterLanguage is the go line of the adapter's go.mod.
	adapterLanguage = "go1.22"
)

// sqliteShims are the directories of the packages that replace SQLite drivers, which would write to ephemeral files.
var sqliteShims = []struct{ module, dir string }{
	{"github.com/mattn/go-sqlite3", "shims/mattn"},
	{"modernc.org/sqlite", "shims/modernc"},
	{"github.com/glebarez/go-sqlite", "shims/modernc"},
}

// An overlay adds files to a build without writing to the project. See `go help build`.
type overlay struct {
	// Replace maps a path to the file with its content, or to "" to hide it.
	Replace map[string]string

	scratch, adapter string
	// root and module are the directory and the path of the app's module.
	root, module string
}

// newOverlay returns an overlay with a go.mod if the project has none, and for WASI with the adapter's packages.
func newOverlay(r request, t *toolchain, scratch string) (*overlay, error) {
	o := &overlay{Replace: map[string]string{}, scratch: scratch, adapter: r.adapter}
	if t.GOMOD == "" {
		o.root = r.Project
		o.module = "app"
		goMod := fmt.Sprintf("module app\n\ngo %s\n", strings.TrimPrefix(t.release(), "go"))
		if err := o.add(filepath.Join(o.root, "go.mod"), []byte(goMod)); err != nil {
			return nil, err
		}
	}
	if r.isLinux() {
		return o, nil
	}

	if t.GOMOD != "" {
		if err := o.readModule(t); err != nil {
			return nil, err
		}
	}
	return o, o.addTree("guest", filepath.Join(o.root, adapterDir, "guest"))
}

func (o *overlay) readModule(t *toolchain) error {
	var goMod struct{ Module struct{ Path string } }
	output, err := t.run("mod", "edit", "-json")
	if err == nil {
		err = json.Unmarshal(output, &goMod)
	}
	if err != nil {
		return err
	}
	o.root = filepath.Dir(t.GOMOD)
	o.module = goMod.Module.Path

	vendor := filepath.Join(o.root, "vendor")
	if t.GOWORK != "" {
		vendor = filepath.Join(filepath.Dir(t.GOWORK), "vendor")
	}
	if exists(filepath.Join(vendor, "modules.txt")) {
		return o.replaceVendoredDrivers(vendor)
	}
	// In a workspace, another module may require a driver.
	if t.GOWORK != "" || bytes.Contains(output, []byte("sqlite")) {
		return o.replaceDriverModules(t)
	}
	return nil
}

func (o *overlay) replaceVendoredDrivers(vendor string) error {
	for _, shim := range sqliteShims {
		dir := filepath.Join(vendor, shim.module)
		if !exists(dir) {
			continue
		}

		err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && !entry.IsDir() {
				o.Replace[path] = ""
			}
			return err
		})
		if err == nil {
			err = o.addTree(shim.dir, dir)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (o *overlay) replaceDriverModules(t *toolchain) error {
	edit := []string{"mod", "edit", "-print"}
	for _, shim := range sqliteShims {
		// The path becomes part of the module, so it is relative.
		dir := "./" + path.Join(adapterDir, shim.module)
		edit = append(edit, "-replace="+shim.module+"="+dir)
		if err := o.add(filepath.Join(o.root, dir, "go.mod"), []byte("module "+shim.module+"\n")); err != nil {
			return err
		}
		if err := o.addTree(shim.dir, filepath.Join(o.root, dir)); err != nil {
			return err
		}
	}

	goMod, err := t.run(edit...)
	if err != nil {
		return err
	}
	return o.add(t.GOMOD, goMod)
}

// importPath returns the path of the adapter in the app's module.
func (o *overlay) importPath() string { return o.module + "/" + adapterDir }

// addTree adds the sources below one of the adapter's directories.
func (o *overlay) addTree(source, target string) error {
	tree := os.DirFS(filepath.Join(o.adapter, source))
	return fs.WalkDir(tree, ".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		content, err := fs.ReadFile(tree, path)
		if err != nil {
			return err
		}
		content = bytes.ReplaceAll(content, []byte(`"`+adapterModule+"/"), []byte(`"`+o.importPath()+"/"))
		return o.add(filepath.Join(target, path), content)
	})
}

func (o *overlay) add(path string, content []byte) error {
	file, err := os.CreateTemp(o.scratch, "")
	if err != nil {
		return err
	}
	file.Close()

	o.Replace[path] = file.Name()
	return os.WriteFile(file.Name(), content, 0o666)
}

// flag returns the argument of the go command that applies the overlay.
func (o *overlay) flag() (string, error) {
	path := filepath.Join(o.scratch, "overlay.json")
	content, err := json.Marshal(o)
	if err != nil {
		return "", err
	}
	return "-overlay=" + path, os.WriteFile(path, content, 0o666)
}
