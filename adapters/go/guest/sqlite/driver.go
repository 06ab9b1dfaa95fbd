// Package sqlite is a database/sql driver for the app's SQLite databases.
package sqlite

import (
	"database/sql/driver"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"
	"sync"
)

const defaultDatabase = "default"

// hostConnection is a connection in the runtime. A value is nil, an int64, a float64, a string or a []byte.
type hostConnection interface {
	Execute(statement string, parameters []any) (columns []string, rows [][]any, err error)
	Close()
}

// openHost connects to the database with the given name.
var openHost func(name string) (hostConnection, error)

// The drivers that are registered as "sqlite" and "sqlite3". The replacement of a package gives its driver that package's
// defaults.
var (
	SQLite  = Driver{ForeignKeys: true}
	SQLite3 = Driver{ForeignKeys: true}
)

// instance is the state that all connections share. Its mutex also guards their fields, and is not held while waiting.
var instance = struct {
	sync.Mutex
	// file is the file name that stands for the default database.
	file      string
	databases map[string]*database
	connected map[*connection]bool
}{databases: map[string]*database{}, connected: map[*connection]bool{}}

type database struct {
	name string
	// writeLock queues writers inside the instance. A wait in the host would also block the lock's holder.
	writeLock chan struct{}
	// schema is nil until a query needs it.
	schema schema
}

// Driver implements driver.Driver.
type Driver struct {
	// ConvertError, if set, returns the error type of the package that this driver replaces.
	ConvertError func(*Error) error
	// ForeignKeys is the default of new connections. Code that expects SQLite's own, which is off, rebuilds a table by
	// dropping it, and would lose the rows that refer to it.
	ForeignKeys bool
}

// Open connects lazily. Any one file name selects the default database, and the parameter "database" another one.
func (d *Driver) Open(source string) (driver.Conn, error) {
	instance.Lock()
	defer instance.Unlock()

	name, settings, err := parseSource(source)
	if err != nil {
		return nil, fmt.Errorf("failed to open the database %q: %w", source, err)
	}
	// The host turns them on. A setting of the data source comes later, and so wins.
	if !d.ForeignKeys {
		settings = append(split("PRAGMA foreign_keys = off"), settings...)
	}
	if instance.databases[name] == nil {
		instance.databases[name] = &database{name: name, writeLock: make(chan struct{}, 1)}
	}
	return &connection{driver: d, database: instance.databases[name], settings: settings}, nil
}

// parseSource also returns the pragmas for the parameters that change behaviour. The others tune files and locks.
func parseSource(source string) (name string, settings []statement, err error) {
	file, query, _ := strings.Cut(strings.TrimPrefix(source, "file:"), "?")
	parameters, err := url.ParseQuery(query)
	if err != nil {
		return "", nil, err
	}
	if file == "" || file == ":memory:" || parameters.Get("mode") == "memory" {
		return "", nil, errors.New(`instances share no memory; open "default", which is persistent`)
	}

	pragmas := parameters["_pragma"]
	for parameter, pragma := range map[string]string{
		"_fk": "foreign_keys", "_foreign_keys": "foreign_keys", "_query_only": "query_only",
		"_rt": "recursive_triggers", "_recursive_triggers": "recursive_triggers",
		"_cslike": "case_sensitive_like", "_case_sensitive_like": "case_sensitive_like",
	} {
		if parameters.Has(parameter) {
			pragmas = append(pragmas, pragma+" = "+parameters.Get(parameter))
		}
	}
	if parameters.Get("mode") == "ro" {
		pragmas = append(pragmas, "query_only = on")
	}
	for _, pragma := range pragmas {
		if setting := split("PRAGMA " + pragma)[0]; setting.isConnectionSetting() {
			settings = append(settings, setting)
		}
	}

	if name := parameters.Get("database"); name != "" {
		return name, settings, nil
	}
	if file != defaultDatabase {
		if file, err = filepath.Abs(file); err != nil {
			return "", nil, err
		}
		if instance.file != "" && instance.file != file {
			return "", nil, fmt.Errorf("%s is already the default database; append ?database=NAME for another",
				instance.file)
		}
		instance.file = file
	}
	return defaultDatabase, settings, nil
}

// disconnectAll ends a call. A suspended instance must hold no write lock, and none of the container's connections.
func disconnectAll() {
	instance.Lock()
	defer instance.Unlock()

	for c := range instance.connected {
		c.disconnect()
	}
}

// Error is an error of SQLite.
type Error struct{ message string }

func (e *Error) Error() string { return e.message }

// Code returns SQLite's extended result code. The host reports only a message, which is the same for a primary key and
// a unique index.
func (e *Error) Code() int {
	const generic = 1
	for prefix, code := range map[string]int{
		"database is locked": 5, "attempt to write a readonly database": 8, "database or disk is full": 13,
		"CHECK constraint": 275, "FOREIGN KEY constraint": 787, "NOT NULL constraint": 1299, "UNIQUE constraint": 2067,
	} {
		if strings.HasPrefix(e.message, prefix) {
			return code
		}
	}
	return generic
}

func (d *Driver) newError(message string) error {
	if d.ConvertError != nil {
		return d.ConvertError(&Error{message})
	}
	return &Error{message}
}
