// Package sqlite replaces modernc.org/sqlite and github.com/glebarez/go-sqlite. It has the driver and the errors, but
// no hooks or functions.
package sqlite

import "coracle.dev/adapter/guest/sqlite"

// Driver is the driver "sqlite".
type Driver = sqlite.Driver

// Error is an error of SQLite.
type Error = sqlite.Error

func init() { sqlite.SQLite.ForeignKeys = false }
