package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
)

// directRequirement matches a line of go.mod that requires a module, and has no comment such as "// indirect".
var directRequirement = regexp.MustCompile(`(?m)^\s*(?:require\s+)?(\S+)\s+v\d\S*\s*$`)

// incompatibleModules have the reasons for which check rejects a dependency.
var incompatibleModules = []struct {
	modules []string
	reason  string
}{
	{slices.Concat(databaseDrivers, socketClients, otherServers), "needs sockets"},
	{[]string{"github.com/gofiber/fiber", "go.mongodb.org/mongo-driver"}, "needs sockets"},
	{webSocketPackages, "needs WebSockets"},
	{embeddedDatabases, "needs a file that all instances share"},
	{schedulers, "runs jobs in the background"},
}

// check decides whether a project can run as Wasm. Unlike a build, it assumes that all code runs, and compiles nothing.
func (r request) check(scratch string) error {
	// Listing the packages downloads their modules.
	goMod, _ := os.ReadFile(filepath.Join(r.Project, "go.mod"))
	for _, requirement := range directRequirement.FindAllStringSubmatch(string(goMod), -1) {
		for _, rule := range incompatibleModules {
			if slices.ContainsFunc(rule.modules, func(module string) bool { return isIn(requirement[1], module) }) {
				return unsupported("%s %s", requirement[1], rule.reason)
			}
		}
	}

	p, err := r.findProgram(scratch)
	if err != nil {
		return err
	}
	if err := p.checkPackages(); err != nil {
		return err
	}
	if !p.mayServe() && !p.hasHandler() {
		return p.checkOtherServers()
	}
	if !p.toolchain.exportsFunctions() {
		return unsupported("a Wasm server needs %s or later", minimumVersion)
	}
	return p.checkServer()
}

func (p *program) checkPackages() error {
	for _, rule := range incompatibleModules {
		if paths := p.dependenciesIn(rule.modules); len(paths) > 0 {
			return unsupported("%s %s", p.describe(paths[0]), rule.reason)
		}
	}
	if p.imports["os/exec"] != nil {
		return unsupported("%s starts processes", p.describe("os/exec"))
	}

	// Dependencies often have a fallback for builds without cgo.
	for _, pkg := range p.packages {
		if !p.owns(pkg) {
			continue
		}
		if err := p.checkCgo(pkg); err != nil {
			return err
		}
	}
	return nil
}

func (p *program) checkServer() error {
	for _, rule := range callWarnings {
		if _, at := p.firstUse(rule.names...); at != nil {
			return unsupported("%s %s", at, rule.reason)
		}
	}
	if _, at := p.firstUse(tlsServers...); at != nil {
		return unsupported("%s serves TLS", at)
	}
	if at := p.acceptsConnections(); at != nil {
		return unsupported("%s needs sockets", at)
	}

	if findings := p.sharedState(); len(findings) > 0 {
		return unsupported("%s", findings[0].problem)
	}
	if _, at := p.firstUse(memoryDatabases...); at != nil && p.usesSQLite() {
		return unsupported("%s opens an in-memory database, and instances share no memory", at)
	}
	return p.checkClientCertificates()
}
