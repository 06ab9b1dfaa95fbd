package main

import (
	"fmt"
	"go/parser"
	"go/token"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	noSockets   = "needs sockets, which a Go component lacks"
	noUpgrade   = "takes over connections, which a component cannot do; it serves WebSockets through GRIP"
	orContainer = "; if the app uses this, set `target = \"linux\"` in coracle.toml"

	dotenvModule = "github.com/joho/godotenv"
	sqliteHeader = "SQLite format 3\x00"
)

// Each of these lists has modules, whose packages all count.
var (
	databaseDrivers = []string{
		"github.com/lib/pq", "github.com/jackc/pgx", "github.com/go-pg/pg", "github.com/uptrace/bun/driver/pgdriver",
		"github.com/go-sql-driver/mysql", "github.com/microsoft/go-mssqldb", "github.com/denisenkom/go-mssqldb",
		"gorm.io/driver/postgres", "gorm.io/driver/mysql", "gorm.io/driver/sqlserver",
		"go.mongodb.org/mongo-driver/mongo", "go.mongodb.org/mongo-driver/v2/mongo", "github.com/gocql/gocql",
	}
	socketClients = []string{
		"github.com/redis/go-redis", "github.com/go-redis/redis", "github.com/gomodule/redigo",
		"github.com/redis/rueidis", "github.com/valkey-io/valkey-go", "github.com/bradfitz/gomemcache",
		"github.com/nats-io/nats.go", "github.com/eclipse/paho.mqtt.golang", "github.com/rabbitmq/amqp091-go",
		"github.com/streadway/amqp", "github.com/segmentio/kafka-go", "github.com/IBM/sarama",
		"google.golang.org/grpc/internal/transport", "net/smtp",
	}
	webSocketPackages = []string{
		"github.com/gorilla/websocket", "github.com/coder/websocket", "nhooyr.io/websocket", "github.com/gobwas/ws",
		"golang.org/x/net/websocket", "github.com/lxzan/gws",
	}
	// These would write to a file that is deleted with the Pod.
	embeddedDatabases = []string{
		"github.com/ncruces/go-sqlite3", "zombiezen.com/go/sqlite", "crawshaw.io/sqlite", "go.etcd.io/bbolt",
		"github.com/boltdb/bolt", "github.com/dgraph-io/badger",
	}
	schedulers   = []string{"github.com/robfig/cron", "github.com/go-co-op/gocron", "github.com/jasonlvhit/gocron"}
	otherServers = []string{"github.com/valyala/fasthttp", "github.com/cloudwego/hertz"}
)

// listenCalls succeed, but their network is in memory, so no client can connect.
var listenCalls = []string{"net.Listen", "net.ListenTCP", "net.ListenPacket", "net.ListenUDP", "tls.Listen"}

var fileWrites = []string{"os.WriteFile", "ioutil.WriteFile", "os.Create"}

var memoryDatabases = []string{`":memory:"`, `"file::memory:"`, `"file::memory:?cache=shared"`}

var tlsServers = []string{".ListenAndServeTLS", ".ServeTLS", ".RunTLS"}

// callWarnings apply to the app's own code. A name without an operand matches any.
var callWarnings = []struct {
	names   []string
	problem string
	// reason is why check rejects the call.
	reason string
}{
	{[]string{"net.Dial", "net.DialTimeout", "net.DialTCP", "net.DialUDP", "net.ListenPacket", "net.ListenUDP",
		"net.LookupHost", "net.LookupIP", "tls.Dial", "tls.DialWithDialer"}, noSockets + orContainer, "needs sockets"},
	{[]string{".Hijack"}, noUpgrade + orContainer, "takes over connections"},
	{append([]string{"os.OpenFile"}, fileWrites...),
		`writes a file, which instances share only within a Pod; keep data in sql.Open("sqlite", "default")`,
		"writes a file"},
}

func isIn(importPath, module string) bool { return strings.HasPrefix(importPath+"/", module+"/") }

// dependenciesIn returns the outermost dependency in each of the modules.
func (p *program) dependenciesIn(modules []string) (paths []string) {
	for _, module := range modules {
		for index := len(p.packages) - 1; index >= 0; index-- {
			if path := p.packages[index].ImportPath; isIn(path, module) {
				paths = append(paths, path)
				break
			}
		}
	}
	return paths
}

// checkDependencies rejects what surely cannot work.
func (p *program) checkDependencies() error {
	for _, path := range p.dependenciesIn(embeddedDatabases) {
		if p.imports[path] != nil {
			return unsupported(`%s needs a file that all instances share; use sql.Open("sqlite", "default")`,
				p.describe(path))
		}
	}

	// An app that supports several databases can select SQLite at run time.
	for _, path := range p.dependenciesIn(databaseDrivers) {
		if p.imports[path] != nil && !p.usesSQLite() {
			return unsupported(`%s %s; use sql.Open("sqlite", "default"), or move an optional import to a file with `+
				"`//go:build !wasip1`", p.describe(path), noSockets)
		}
	}
	return p.checkClientCertificates()
}

// checkClientCertificates rejects a server that would serve the clients that its TLS configuration rejects.
func (p *program) checkClientCertificates() error {
	if _, at := p.firstUse(".RequireAndVerifyClientCert", ".RequireAnyClientCert"); at != nil {
		return unsupported("%s requires client certificates, and a component gets only plain HTTP", at)
	}
	return nil
}

func (p *program) usesSQLite() bool {
	_, at := p.firstUse(`"sqlite"`, `"sqlite3"`)
	return at != nil || p.find(p.driverPath()) != nil
}

// checkOtherServers rejects a program that would run as a command, and wait for connections forever.
func (p *program) checkOtherServers() error {
	for _, path := range p.dependenciesIn(otherServers) {
		if p.uses[".Listen"] != nil || p.uses[".ListenAndServe"] != nil || p.uses[".Spin"] != nil {
			return unsupported("%s %s; only servers of net/http are adapted", p.describe(path), noSockets)
		}
	}
	if name, at := p.firstUse(listenCalls...); at != nil {
		return unsupported("%s: %s %s; only servers of net/http are adapted", at, name, noSockets)
	}
	return nil
}

// checkCgo rejects a package that has lost files, because cgo is disabled.
func (p *program) checkCgo(pkg *goPackage) error {
	for _, name := range pkg.IgnoredGoFiles {
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(pkg.Dir, name), nil, parser.ImportsOnly)
		if err != nil {
			continue
		}
		for _, spec := range file.Imports {
			if spec.Path.Value == `"C"` {
				return unsupported("%s needs cgo for %s, which WebAssembly lacks", p.describe(pkg.ImportPath), name)
			}
		}
	}
	return nil
}

// warnings describes the code that fails if it runs. It omits dependencies that the linker has removed.
func (p *program) warnings(linked module) (warnings []string) {
	warn := func(modules []string, problem string) {
		for _, path := range p.dependenciesIn(modules) {
			// The linker escapes the dots in the last element of a path.
			dir, name := filepath.Split(path)
			if p.imports[path] != nil || linked.has(dir+strings.ReplaceAll(name, ".", "%2e")+".(*") {
				warnings = append(warnings, p.describe(path)+" "+problem)
			}
		}
	}
	warn(slices.Concat(databaseDrivers, socketClients), noSockets+orContainer)
	warn(webSocketPackages, noUpgrade+orContainer)
	if linked.has("os/exec.(*Cmd).Start") {
		warnings = append(warnings, p.describe("os/exec")+" starts processes, which WASI lacks"+orContainer)
	}

	for _, rule := range callWarnings {
		if name, at := p.firstUse(rule.names...); at != nil {
			warnings = append(warnings, fmt.Sprintf("%s: %s %s", at, strings.TrimPrefix(name, "."), rule.problem))
		}
	}

	if at := p.acceptsConnections(); at != nil {
		warnings = append(warnings, fmt.Sprintf("%s: Accept %s%s", at, noSockets, orContainer))
	}
	if _, at := p.firstUse(memoryDatabases...); at != nil && p.usesSQLite() {
		warnings = append(warnings, fmt.Sprintf(`%s: an in-memory database fails to open, `+
			`because instances share no memory; open "default"`, at))
	}
	return warnings
}

// acceptsConnections ignores a listener that is only passed to http.Serve, which works.
func (p *program) acceptsConnections() *location {
	if _, listener := p.firstUse(listenCalls...); listener == nil {
		return nil
	}
	_, at := p.firstUse(".Accept", ".AcceptTCP")
	return at
}

// skipped describes the code and the files that have no effect, although nothing fails.
func (r request) skipped(p *program) (parts []skippedPart) {
	// The ingress terminates TLS for the app's hosts.
	if name, at := p.firstUse(tlsServers...); at != nil && !r.HasHosts {
		name = strings.TrimPrefix(name, ".")
		parts = append(parts, skippedPart{name, fmt.Sprintf("%s: %s serves plain HTTP in a component; "+
			"for HTTPS, set `hosts` in coracle.toml", at, name)})
	}

	if !p.usesSQLite() {
		return parts
	}
	for _, name := range r.Files {
		if isSQLiteFile(filepath.Join(r.Project, name)) {
			parts = append(parts, skippedPart{name, fmt.Sprintf("sql.Open connects to the app's database instead of %[1]s; "+
				"copy its rows once with `coracle sql import APP %[1]s`, and add it to build.exclude", name)})
		}
	}
	return parts
}

func isSQLiteFile(path string) bool {
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()

	header := make([]byte, len(sqliteHeader))
	_, err = io.ReadFull(file, header)
	return err == nil && string(header) == sqliteHeader
}
