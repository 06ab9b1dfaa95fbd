package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"go/version"
	"io"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

const minimumVersion = "go1.24"

// A toolchain is the go command that a package's go.mod selects, and its environment.
type toolchain struct {
	GOROOT, GOVERSION, GOMODCACHE, GOWORK string
	// GOMOD is empty outside a module.
	GOMOD string

	// dir is the directory of the package.
	dir       string
	command   string
	variables []string
}

func (r request) findToolchain(dir string) (*toolchain, error) {
	system, architecture := r.platform()
	// The client disables workspaces only to build the builder.
	variables := []string{"GOOS=" + system, "GOARCH=" + architecture, "CGO_ENABLED=0", "GOWORK="}
	if r.isLinux() {
		// This makes go list report the packages that use cgo.
		variables = append(variables, "CGO_ENABLED=1")
	}
	t := &toolchain{dir: dir, command: "go", variables: variables}
	output, err := t.run("env", "-json", "GOROOT", "GOVERSION", "GOMODCACHE", "GOWORK", "GOMOD")
	if err != nil {
		return nil, t.explainSwitch(err)
	}
	if err := json.Unmarshal(output, t); err != nil {
		return nil, fmt.Errorf("failed to parse the output of go env: %w", err)
	}

	if t.GOMOD == os.DevNull {
		t.GOMOD = ""
	}
	if t.GOWORK == "off" {
		t.GOWORK = ""
	}
	return t, nil
}

// explainSwitch adds the remedy if go env fails only because it cannot switch to another toolchain.
func (t toolchain) explainSwitch(err error) error {
	t.variables = []string{"GOTOOLCHAIN=local"}
	installed, localErr := t.run("env", "GOVERSION")
	if localErr != nil {
		return err
	}
	return fmt.Errorf("the project needs another Go than the installed %s; install it, or lower the go and toolchain "+
		"lines of go.mod\n%w", bytes.TrimSpace(installed), err)
}

// release returns the toolchain's language version, such as "go1.24".
func (t *toolchain) release() string {
	name, _, _ := strings.Cut(strings.TrimPrefix(t.GOVERSION, "devel "), " ")
	return version.Lang(name)
}

func (t *toolchain) exportsFunctions() bool { return version.Compare(t.release(), minimumVersion) >= 0 }

func (t *toolchain) tooOld() error {
	return fmt.Errorf("a server or handler needs %s or later, not %s; upgrade Go, or run `go get toolchain@latest`",
		minimumVersion, t.GOVERSION)
}

// run returns stdout. The error is the command's stderr, apart from downloads, which are shown as they start.
func (t *toolchain) run(arguments ...string) ([]byte, error) {
	var stderr diagnostics
	command := exec.Command(t.command, arguments...)
	command.Dir = t.dir
	command.Env = append(command.Environ(), t.variables...)
	command.Stderr = &stderr

	output, err := command.Output()
	if text := strings.TrimSpace(stderr.text.String()); err != nil && text != "" {
		return nil, errors.New(text)
	}
	return output, err
}

type diagnostics struct{ text bytes.Buffer }

func (d *diagnostics) Write(data []byte) (int, error) {
	for _, line := range bytes.SplitAfter(data, []byte("\n")) {
		if bytes.HasPrefix(line, []byte("go: downloading ")) {
			os.Stderr.Write(line)
		} else {
			d.text.Write(line)
		}
	}
	return len(data), nil
}

// leaveModuleCache switches to a copy of a toolchain that the go command has downloaded. Files in the module cache are
// immutable, so they cannot have an overlay.
func (t *toolchain) leaveModuleCache(cache string) error {
	if relative, err := filepath.Rel(t.GOMODCACHE, t.GOROOT); err != nil || !filepath.IsLocal(relative) {
		return nil
	}

	key := sha256.Sum256([]byte(t.GOROOT))
	root := filepath.Join(cache, "toolchains", fmt.Sprintf("%x", key[:8]))
	if now := time.Now(); os.Chtimes(root, now, now) != nil {
		log.Printf("Copying %s to the build cache", t.GOVERSION)
		if err := copyTree(t.GOROOT, root); err != nil {
			return fmt.Errorf("failed to copy %s: %w", t.GOROOT, err)
		}
	}

	t.GOROOT = root
	t.command = filepath.Join(root, "bin", "go")
	t.variables = append(t.variables, "GOROOT="+root, "GOTOOLCHAIN=local")
	return nil
}

// copyTree creates target atomically, with hard links where possible.
func copyTree(source, target string) error {
	if err := os.MkdirAll(filepath.Dir(target), 0o777); err != nil {
		return err
	}
	partial, err := os.MkdirTemp(filepath.Dir(target), "partial-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(partial)

	err = fs.WalkDir(os.DirFS(source), ".", func(path string, entry fs.DirEntry, err error) error {
		from := filepath.Join(source, path)
		to := filepath.Join(partial, path)
		switch {
		case err != nil:
			return err
		case entry.IsDir():
			return os.MkdirAll(to, 0o777)
		case os.Link(from, to) == nil:
			return nil
		}
		return copyFile(from, to)
	})
	if err != nil {
		return err
	}

	// A concurrent build may have been faster.
	if err := os.Rename(partial, target); err != nil && !exists(target) {
		return err
	}
	return nil
}

func copyFile(source, target string) error {
	from, err := os.Open(source)
	if err != nil {
		return err
	}
	defer from.Close()

	// Some of the files are programs.
	to, err := os.OpenFile(target, os.O_CREATE|os.O_WRONLY, 0o777)
	if err != nil {
		return err
	}
	_, err = io.Copy(to, from)
	return errors.Join(err, to.Close())
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
