// Package sqlite3 replaces github.com/mattn/go-sqlite3. It has the driver and the errors, but no hooks or functions.
package sqlite3

import (
	"database/sql/driver"
	"fmt"

	"coracle.dev/adapter/guest/sqlite"
)

// SQLiteDriver is the driver "sqlite3", for those who register it under another name.
type SQLiteDriver struct{}

// Open implements driver.Driver.
func (*SQLiteDriver) Open(source string) (driver.Conn, error) { return sqlite.SQLite3.Open(source) }

// ErrNo is a primary result code.
type ErrNo int

// ErrNoExtended is an extended result code.
type ErrNoExtended int

// SQLite's result codes.
var (
	ErrError      = ErrNo(1)
	ErrBusy       = ErrNo(5)
	ErrLocked     = ErrNo(6)
	ErrReadonly   = ErrNo(8)
	ErrNotFound   = ErrNo(12)
	ErrFull       = ErrNo(13)
	ErrConstraint = ErrNo(19)

	ErrConstraintCheck      = ErrNoExtended(275)
	ErrConstraintForeignKey = ErrNoExtended(787)
	ErrConstraintNotNull    = ErrNoExtended(1299)
	ErrConstraintPrimaryKey = ErrNoExtended(1555)
	ErrConstraintUnique     = ErrNoExtended(2067)
)

// Error is an error of SQLite.
type Error struct {
	Code         ErrNo
	ExtendedCode ErrNoExtended
	message      string
}

func (e Error) Error() string { return e.message }

func (e ErrNo) Error() string { return ErrNoExtended(e).Error() }

func (e ErrNoExtended) Error() string { return fmt.Sprintf("SQLite result code %d", int(e)) }

func init() {
	sqlite.SQLite3.ForeignKeys = false
	sqlite.SQLite3.ConvertError = func(err *sqlite.Error) error {
		return Error{Code: ErrNo(err.Code() & 0xff), ExtendedCode: ErrNoExtended(err.Code()), message: err.Error()}
	}
}
