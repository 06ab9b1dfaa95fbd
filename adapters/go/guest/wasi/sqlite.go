//go:build wasip1

package wasi

import (
	"encoding/binary"
	"errors"
	"math"
	"runtime"
	"unicode/utf8"
	"unsafe"
)

//go:wasmimport fermyon:spin/sqlite@2.0.0 [static]connection.open
func openDatabase(name string, result unsafe.Pointer)

//go:wasmimport fermyon:spin/sqlite@2.0.0 [method]connection.execute
func execute(connection uint32, statement string, parameters *byte, count uint32, result unsafe.Pointer)

//go:wasmimport fermyon:spin/sqlite@2.0.0 [resource-drop]connection
func dropConnection(connection uint32)

// The cases of the variant "value".
const (
	valueInteger = iota
	valueReal
	valueText
	valueBlob
	valueNull
)

const (
	valueSize = 16
	listSize  = 8
)

// The cases of the variant "error", but for the last one, "io".
var databaseErrors = [...]string{"no such database", "access denied", "invalid connection", "database or disk is full"}

// The host traps on a string that is not UTF-8.
var errEncoding = errors.New("the statement or database name is not UTF-8")

// A Database is a connection to SQLite. Its calls block all goroutines.
type Database uint32

// OpenDatabase connects to one of the app's databases.
func OpenDatabase(name string) (Database, error) {
	if !utf8.ValidString(name) {
		return 0, errEncoding
	}
	enter()
	defer leave()

	openDatabase(name, out())
	if result()[0] != 0 {
		return 0, liftDatabaseError(result()[4:])
	}
	return Database(result().u32(4)), nil
}

// Execute runs one statement. A value is nil, an int64, a float64, a string or a []byte.
func (d Database) Execute(statement string, parameters []any) (columns []string, rows [][]any, err error) {
	if !utf8.ValidString(statement) {
		return nil, nil, errEncoding
	}
	enter()
	defer leave()

	// The spare element gives an empty list an aligned address.
	lowered := make(record, (len(parameters)+1)*valueSize)
	for index, parameter := range parameters {
		lowerValue(lowered[index*valueSize:], parameter)
	}
	execute(uint32(d), statement, &lowered[0], uint32(len(parameters)), out())
	runtime.KeepAlive(parameters)
	if result()[0] != 0 {
		return nil, nil, liftDatabaseError(result()[4:])
	}

	for names := result().list(4, listSize); len(names) > 0; names = names[listSize:] {
		columns = append(columns, names.string(0))
	}
	for lists := result().list(12, listSize); len(lists) > 0; lists = lists[listSize:] {
		row := make([]any, 0, len(columns))
		for values := lists.list(0, valueSize); len(values) > 0; values = values[valueSize:] {
			row = append(row, liftValue(values))
		}
		rows = append(rows, row)
	}
	return columns, rows, nil
}

// Close rolls back an open transaction.
func (d Database) Close() { dropConnection(uint32(d)) }

func lowerValue(lowered record, value any) {
	switch value := value.(type) {
	case int64:
		lowered[0] = valueInteger
		binary.LittleEndian.PutUint64(lowered[8:], uint64(value))
	case float64:
		lowered[0] = valueReal
		binary.LittleEndian.PutUint64(lowered[8:], math.Float64bits(value))
	case string:
		lowered[0] = valueText
		if !utf8.ValidString(value) {
			lowered[0] = valueBlob
		}
		lowered.setList(8, unsafe.StringData(value), len(value))
	case []byte:
		lowered[0] = valueBlob
		lowered.setList(8, unsafe.SliceData(value), len(value))
	default:
		lowered[0] = valueNull
	}
}

func liftValue(value record) any {
	switch value[0] {
	case valueInteger:
		return int64(value.u64(8))
	case valueReal:
		return math.Float64frombits(value.u64(8))
	case valueText:
		return value.string(8)
	case valueBlob:
		return append([]byte{}, value.list(8, 1)...)
	default:
		return nil
	}
}

func liftDatabaseError(err record) error {
	if index := int(err[0]); index < len(databaseErrors) {
		return errors.New(databaseErrors[index])
	}
	return errors.New(err.string(4))
}
