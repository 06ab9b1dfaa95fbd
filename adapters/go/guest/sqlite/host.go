//go:build wasip1

package sqlite

import (
	"database/sql"

	"coracle.dev/adapter/guest/wasi"
)

func init() {
	openHost = func(name string) (hostConnection, error) { return wasi.OpenDatabase(name) }
	wasi.AfterCall = disconnectAll

	sql.Register("sqlite", &SQLite)
	sql.Register("sqlite3", &SQLite3)
}
