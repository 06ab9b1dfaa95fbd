package sqlite_test

import (
	"database/sql/driver"
	"reflect"
	"testing"

	"coracle.dev/adapter/guest/sqlite"
	mattn "coracle.dev/adapter/shims/mattn"
	modernc "coracle.dev/adapter/shims/modernc"
)

func TestReplacedDriversStartWithoutForeignKeys(t *testing.T) {
	const off = "PRAGMA foreign_keys = off"
	for _, replaced := range []driver.Driver{&sqlite.SQLite, &sqlite.SQLite3, &mattn.SQLiteDriver{}, &modernc.Driver{}} {
		for source, want := range map[string][]string{
			"default":                         {off},
			"default?_fk=1":                   {off, "PRAGMA foreign_keys = 1"},
			"default?_pragma=foreign_keys(1)": {off, "PRAGMA foreign_keys(1)"},
		} {
			if got := sqlite.InitialSettings(replaced, source); !reflect.DeepEqual(got, want) {
				t.Errorf("%T with %s: got %q, want %q", replaced, source, got, want)
			}
		}
	}
}
