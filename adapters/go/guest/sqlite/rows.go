package sqlite

import (
	"database/sql/driver"
	"io"
	"strings"
	"time"
)

// timeLayouts are the formats that other drivers and SQLite's functions write. This driver writes the first.
var timeLayouts = []string{
	"2006-01-02 15:04:05.999999999-07:00",
	"2006-01-02 15:04:05Z07:00",
	time.RFC3339,
	time.DateTime,
	"2006-01-02T15:04:05",
	"2006-01-02 15:04",
	"2006-01-02T15:04",
	time.DateOnly,
	"2006-01-02 15:04:05 -0700 MST",
}

// A Unix time above this is in milliseconds.
const maxUnixSeconds = 1e12

type rows struct {
	columns []string
	// types has the declared type of each column, or "".
	types  []string
	values [][]any
}

func (r *rows) Columns() []string { return r.columns }

func (r *rows) ColumnTypeDatabaseTypeName(index int) string { return r.types[index] }

func (r *rows) Close() error { return nil }

func (r *rows) Next(row []driver.Value) error {
	if len(r.values) == 0 {
		return io.EOF
	}
	for index, value := range r.values[0] {
		row[index] = convert(value, r.types[index])
	}
	r.values = r.values[1:]
	return nil
}

// convert returns a time.Time for the same declared types as other drivers.
func convert(value any, declared string) any {
	if declared != "DATE" && declared != "DATETIME" && declared != "TIMESTAMP" {
		return value
	}

	switch value := value.(type) {
	case int64:
		if value > maxUnixSeconds || value < -maxUnixSeconds {
			return time.UnixMilli(value).UTC()
		}
		return time.Unix(value, 0).UTC()
	case string:
		text, _, _ := strings.Cut(value, " m=")
		for _, layout := range timeLayouts {
			if instant, err := time.Parse(layout, text); err == nil {
				return instant
			}
		}
	}
	return value
}

// A schema has the declared types by column and table. It stands in for sqlite3_column_decltype, which the host lacks.
type schema map[string][]declaration

type declaration struct{ table, typeName string }

func loadSchema(host hostConnection) (schema, error) {
	_, columns, err := host.Execute(`SELECT lower(c.name), lower(t.name), upper(c.type)
		FROM sqlite_master t, pragma_table_xinfo(t.name) c WHERE t.type = 'table' AND t.rootpage > 0`, nil)
	if err != nil {
		return nil, err
	}

	loaded := schema{}
	for _, column := range columns {
		name, _ := column[0].(string)
		table, _ := column[1].(string)
		typeName, _ := column[2].(string)
		loaded[name] = append(loaded[name], declaration{table, typeName})
	}
	return loaded, nil
}

func (s schema) columnTypes(query statement, columns []string) []string {
	types := make([]string, len(columns))
	for index, column := range columns {
		types[index] = s.columnType(query, strings.ToLower(column))
	}
	return types
}

// columnType prefers the table that the query names first. A view has the types of any table's columns.
func (s schema) columnType(query statement, column string) string {
	for index := range query.tokens {
		if query.at(index) == "as" && query.at(index+1) == column {
			column = query.at(index - 1)
			break
		}
	}

	declarations := s[column]
	if len(declarations) == 0 {
		return ""
	}
	for _, t := range query.tokens {
		for _, candidate := range declarations {
			if candidate.table == t.text {
				return candidate.typeName
			}
		}
	}
	return declarations[0].typeName
}
