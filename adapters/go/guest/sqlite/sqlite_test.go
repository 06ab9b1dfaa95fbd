package sqlite

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"
)

// fakeHost logs the app's statements.
type fakeHost struct{ log *[]string }

func (h fakeHost) Execute(statement string, _ []any) ([]string, [][]any, error) {
	if strings.Contains(statement, "last_insert_rowid") {
		return nil, [][]any{{int64(7), int64(1)}}, nil
	}
	*h.log = append(*h.log, statement)
	return nil, nil, nil
}

func (h fakeHost) Close() { *h.log = append(*h.log, "close") }

// This is a copy, because the replacements that the external tests import change the original.
func init() {
	builtIn := SQLite
	sql.Register("sqlite", &builtIn)
}

// InitialSettings returns the statements with which a new connection starts.
func InitialSettings(d driver.Driver, source string) (texts []string) {
	opened, _ := d.Open(source)
	for _, setting := range opened.(*connection).settings {
		texts = append(texts, setting.text)
	}
	return texts
}

func open(t *testing.T, source string) (*sql.DB, *[]string) {
	log := new([]string)
	openHost = func(string) (hostConnection, error) { return fakeHost{log}, nil }
	db, _ := sql.Open("sqlite", source)
	t.Cleanup(func() {
		db.Close()
		disconnectAll()
		instance.file = ""
	})
	return db, log
}

func expect(t *testing.T, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %#v, want %#v", got, want)
	}
}

func TestSplitRespectsQuotesCommentsAndTriggers(t *testing.T) {
	want := []string{
		`SELECT ';''', "a;", [b;] /* ; */;`,
		"CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN SELECT CASE WHEN 1 THEN 2 END; SELECT 3; END;",
		"-- ;\nSELECT 4;",
	}
	var got []string
	for _, s := range split(strings.Join(want, "") + "; -- end") {
		got = append(got, s.text)
	}
	expect(t, got, want)
}

func TestScriptsAreSplitAsTheHostSplitsThem(t *testing.T) {
	var scripts [][]string
	data, _ := os.ReadFile("../../../../src/wasm/sqlite-client/testdata/statements.json")
	expect(t, json.Unmarshal(data, &scripts), nil)

	for _, want := range scripts {
		var got []string
		for _, s := range split(strings.Join(want, ";")) {
			got = append(got, strings.TrimSuffix(s.text, ";"))
		}
		expect(t, got, want)
	}
}

func TestParametersAreBoundInSQLitesOrder(t *testing.T) {
	positional := []driver.NamedValue{{Value: "a"}, {Value: true}, {Value: []byte(nil)}}
	named := []driver.NamedValue{{Name: "y", Value: time.Unix(1, 0).UTC()}, {Name: "x", Value: "x"}}

	for _, test := range []struct {
		script    string
		arguments []driver.NamedValue
		want      [][]any
	}{
		{"SELECT ?, '?'; SELECT ?, ?", positional, [][]any{{"a"}, {int64(1), nil}}},
		{"SELECT $2, $1, $2", positional, [][]any{{int64(1), "a"}}},
		{"SELECT ?2, ?1", positional, [][]any{{"a", int64(1)}}},
		{"SELECT :x, @y, :x", named, [][]any{{"x", "1970-01-01 00:00:01+00:00"}}},
	} {
		var got [][]any
		remaining := arguments{all: test.arguments}
		for _, s := range split(test.script) {
			values, _ := remaining.bind(s)
			got = append(got, values)
		}
		expect(t, got, test.want)
	}
}

func TestMissingArgumentIsAnError(t *testing.T) {
	db, log := open(t, "default")
	_, err := db.Exec("DELETE FROM a WHERE b = ? OR c = ?", 1)
	expect(t, err != nil && len(*log) == 0, true)
}

func TestDeclaredTypeDecidesWhetherTextIsATime(t *testing.T) {
	tables := schema{"at": {{"logs", "TEXT"}, {"notes", "DATETIME"}}}
	for query, want := range map[string]string{
		"SELECT at FROM logs": "TEXT", `SELECT * FROM "Notes"`: "DATETIME", "SELECT date(at) AS at FROM notes": "",
	} {
		expect(t, tables.columnType(split(query)[0], "at"), want)
	}
	expect(t, tables.columnType(split("SELECT n.at AS `x` FROM notes n")[0], "x"), "DATETIME")

	expect(t, convert("1970-01-01 00:00:01", "TEXT"), "1970-01-01 00:00:01")
	for _, value := range []any{int64(1), "1970-01-01 00:00:01", "1970-01-01 01:00:01 +0100 CET m=+0.1"} {
		expect(t, convert(value, "DATETIME").(time.Time).Unix(), int64(1))
	}
}

func TestMemoryAndSecondFileAreRejected(t *testing.T) {
	for _, test := range []struct {
		source  string
		isValid bool
	}{
		{"a.db", true}, {"file:./a.db?_busy_timeout=1", true}, {"default", true}, {"b.db?database=b", true},
		{"b.db", false}, {":memory:", false}, {"file:a.db?mode=memory", false},
	} {
		db, _ := open(t, test.source)
		if err := db.Ping(); (err == nil) != test.isValid {
			t.Errorf("%s: got %v", test.source, err)
		}
	}
}

func TestSettingsSurviveTheEndOfACall(t *testing.T) {
	db, log := open(t, "a.db?_fk=off")
	disconnectAfter := func(statement string) {
		db.Exec(statement)
		disconnectAll()
	}
	disconnectAfter("SELECT 1")
	disconnectAfter("SELECT 2")
	const setting = "PRAGMA foreign_keys = off"
	expect(t, *log, []string{setting, "SELECT 1", "close", setting, "SELECT 2", "close"})
}

func TestTransactionCannotOutliveItsCall(t *testing.T) {
	db, log := open(t, "default")
	tx, _ := db.Begin()
	disconnectAll()

	_, err := tx.Exec("DELETE FROM a")
	expect(t, err, errRolledBack)
	expect(t, tx.Commit(), errRolledBack)
	expect(t, *log, []string{"BEGIN", "close"})

	_, err = db.Exec("DELETE FROM a")
	expect(t, err, nil)
}

func TestOnlyWritersWaitForATransaction(t *testing.T) {
	db, _ := open(t, "default")
	tx, _ := db.Begin()
	tx.Exec("SAVEPOINT a; ROLLBACK TO a; RELEASE a")

	_, err := db.Exec("WITH a AS (SELECT replace(b, 1, 2)) SELECT * FROM a")
	expect(t, err, nil)
	ctx, cancel := context.WithTimeout(context.Background(), 2*idleTimeout)
	defer cancel()
	_, err = db.ExecContext(ctx, "DELETE FROM a")
	expect(t, errors.Is(err, context.DeadlineExceeded), true)

	expect(t, tx.Commit(), nil)
	result, _ := db.Exec("INSERT INTO a VALUES (1)")
	id, _ := result.LastInsertId()
	expect(t, id, int64(7))
}
