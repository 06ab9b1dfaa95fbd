package sqlite

import (
	"database/sql/driver"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// maxParameters is SQLite's limit.
const maxParameters = 32766

type tokenKind int

const (
	// blank is white space or a comment.
	blank tokenKind = iota
	word
	quotedName
	parameter
	other
)

// The text of a word or a quoted name is in lower case, and without quotes.
type token struct {
	kind tokenKind
	text string
}

// A statement is one SQL statement. The host runs only one per call, and binds parameters only by position.
type statement struct {
	text   string
	tokens []token
}

// split returns the statements of a script, without empty ones.
func split(script string) (statements []statement) {
	var current statement
	start := 0
	for offset := 0; offset < len(script); {
		next, length := scan(script[offset:])
		offset += length

		if next == (token{other, ";"}) && !current.isInTrigger() {
			if current.tokens != nil {
				statements = append(statements, statement{script[start:offset], current.tokens})
			}
			current.tokens = nil
			start = offset
		} else if next.kind != blank {
			current.tokens = append(current.tokens, next)
		}
	}
	if current.tokens != nil {
		statements = append(statements, statement{script[start:], current.tokens})
	}
	return statements
}

// scan returns the first token and its length in bytes.
func scan(text string) (token, int) {
	through := func(skip int, closer string) int {
		if index := strings.Index(text[skip:], closer); index >= 0 {
			return skip + index + len(closer)
		}
		return len(text)
	}
	wordEnd := func() int {
		if index := strings.IndexFunc(text[1:], func(c rune) bool { return !isWordCharacter(c) }); index >= 0 {
			return 1 + index
		}
		return len(text)
	}

	switch first := text[0]; {
	case first <= ' ':
		return token{}, 1
	case strings.HasPrefix(text, "\uFEFF"):
		return token{}, len("\uFEFF")
	case strings.HasPrefix(text, "--"):
		return token{}, through(2, "\n")
	case strings.HasPrefix(text, "/*"):
		return token{}, through(2, "*/")
	case first == '\'':
		length := through(1, "'")
		return token{other, text[:length]}, length
	case first == '"' || first == '`' || first == '[':
		closer := strings.Replace(text[:1], "[", "]", 1)
		length := through(1, closer)
		return token{quotedName, strings.ToLower(strings.TrimSuffix(text[1:length], closer))}, length
	case first == '?':
		length := len(text) - len(strings.TrimLeft(text[1:], "0123456789"))
		return token{parameter, text[:length]}, length
	case first == ':' || first == '@' || first == '$':
		length := wordEnd()
		return token{parameter, text[:length]}, length
	case isWordCharacter(rune(first)):
		length := wordEnd()
		return token{word, strings.ToLower(text[:length])}, length
	}
	return token{other, text[:1]}, 1
}

func isWordCharacter(c rune) bool {
	return c == '_' || c == '$' || c >= 0x80 || '0' <= c && c <= '9' || 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z'
}

// at returns the text of a token, or "" beyond the statement's ends.
func (s statement) at(index int) string {
	if index < 0 || index >= len(s.tokens) {
		return ""
	}
	return s.tokens[index].text
}

func (s statement) last() string { return s.at(len(s.tokens) - 1) }

func (s statement) hasKeyword(keywords ...string) bool {
	matches := func(t token) bool { return t.kind == word && slices.Contains(keywords, t.text) }
	return slices.ContainsFunc(s.tokens, matches)
}

// isInTrigger reports whether a semicolon after these tokens belongs to the body of a trigger.
func (s statement) isInTrigger() bool {
	next := 0
	accept := func(keyword string) bool {
		isNext := s.at(next) == keyword
		if isNext {
			next++
		}
		return isNext
	}
	for _, keyword := range []string{"explain", "query", "plan"} {
		accept(keyword)
	}
	isTrigger := accept("create") && (accept("trigger") || (accept("temp") || accept("temporary")) && accept("trigger"))

	return isTrigger && !slices.Equal(s.tokens[len(s.tokens)-2:], []token{{other, ";"}, {word, "end"}})
}

func (s statement) changesRows() bool {
	switch s.at(0) {
	case "insert", "update", "delete", "replace":
		return true
	case "with":
		return s.hasKeyword("into", "update", "delete")
	}
	return false
}

// needsWriteLock is true in case of doubt.
func (s statement) needsWriteLock() bool {
	switch s.at(0) {
	case "select", "values", "explain", "with":
		return s.changesRows()
	case "pragma":
		return slices.Contains(s.tokens, token{other, "="}) && !s.isConnectionSetting()
	}
	return true
}

// isConnectionSetting reports whether the statement is a pragma whose effect ends with the host's connection.
func (s statement) isConnectionSetting() bool {
	settings := []string{
		"analysis_limit", "automatic_index", "cache_size", "case_sensitive_like", "foreign_keys",
		"ignore_check_constraints", "legacy_alter_table", "query_only", "recursive_triggers", "secure_delete",
	}
	return s.at(0) == "pragma" && len(s.tokens) > 2 && slices.Contains(settings, s.at(1))
}

// arguments hands out the arguments of a script, whose statements consume the positional ones in order.
type arguments struct {
	all  []driver.NamedValue
	next int
}

// bind returns the values of a statement's parameters, in the order in which SQLite numbers them.
func (a *arguments) bind(s statement) (values []any, err error) {
	var names []string
	for _, t := range s.tokens {
		if t.kind != parameter || slices.Contains(names, t.text) {
			continue
		}
		value, isFound := a.find(t.text[1:])
		if !isFound {
			return nil, fmt.Errorf("missing argument for the parameter %s", t.text)
		}
		if instant, isTime := value.(time.Time); isTime {
			value = instant.Format(timeLayouts[0])
		}

		position := len(values) + 1
		if number, err := strconv.Atoi(t.text[1:]); err == nil && t.text[0] == '?' && number <= maxParameters {
			position = number
		} else if t.text != "?" {
			names = append(names, t.text)
		}
		values = append(values, make([]any, max(position-len(values), 0))...)
		values[position-1] = hostValue(value)
	}
	return values, nil
}

func (a *arguments) find(name string) (driver.Value, bool) {
	if number, err := strconv.Atoi(name); err == nil {
		if number < 1 || number > len(a.all) {
			return nil, false
		}
		a.next = max(a.next, number)
		return a.all[number-1].Value, true
	}

	if name != "" {
		if index := slices.IndexFunc(a.all, func(v driver.NamedValue) bool { return v.Name == name }); index >= 0 {
			return a.all[index].Value, true
		}
	}
	for a.next < len(a.all) {
		a.next++
		if argument := a.all[a.next-1]; argument.Name == "" {
			return argument.Value, true
		}
	}
	return nil, false
}

func hostValue(value driver.Value) any {
	switch value := value.(type) {
	case bool:
		if value {
			return int64(1)
		}
		return int64(0)
	case []byte:
		if value == nil {
			return nil
		}
	}
	return value
}
