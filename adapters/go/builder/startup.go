package main

import (
	"go/ast"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

var (
	// sqlWrite matches a statement up to its end.
	sqlWrite   = regexp.MustCompile(`(?i)\bdrop\s+table\b|\b(delete\s+from|insert\s+into)\b[^;]*`)
	sqlEffects = map[string]string{"drop": dropsTables, "delete": deletesRows, "insert": insertsRows}
	sqlGuard   = regexp.MustCompile(`(?i)\b(on\s+conflict|where)\b`)
	sqlTrigger = regexp.MustCompile(`(?is)\bcreate\s+trigger\b.*\bend\b`)
	// embeddedSQL captures the file and the variable of a go:embed directive.
	embeddedSQL = regexp.MustCompile(`//go:embed (\S+\.sql)\s+(?:var )?(\w+)`)
)

// A rowChange loses or repeats rows if it runs in every instance.
type rowChange struct {
	at *location
	// effect is a verb phrase.
	effect string
}

const (
	dropsTables = "drops tables"
	deletesRows = "deletes rows"
	insertsRows = "inserts rows"
)

// sqlFiles resolves the SQL files that one source file names.
type sqlFiles struct {
	project string
	// embedded has the path of each variable's file.
	embedded map[string]string
}

func findSQLFiles(source []byte, path, name string) sqlFiles {
	files := sqlFiles{strings.TrimSuffix(path, filepath.FromSlash(name)), map[string]string{}}
	for _, match := range embeddedSQL.FindAllStringSubmatch(string(source), -1) {
		files.embedded[match[2]] = filepath.Join(filepath.Dir(path), match[1])
	}
	return files
}

// findRowChanges omits closures, which are usually handlers or the rollbacks of migrations.
func findRowChanges(function *ast.FuncDecl, files sqlFiles, at func(ast.Node) *location) (changes []rowChange) {
	ast.Inspect(function, func(node ast.Node) bool {
		if selector, ok := node.(*ast.SelectorExpr); ok && selector.Sel.Name == "DropTable" {
			changes = append(changes, rowChange{at(node), dropsTables})
		}
		for _, statement := range sqlWrite.FindAllString(sqlTrigger.ReplaceAllString(files.text(node), ""), -1) {
			if !sqlGuard.MatchString(statement) {
				changes = append(changes, rowChange{at(node), sqlEffects[strings.ToLower(strings.Fields(statement)[0])]})
			}
		}

		_, isClosure := node.(*ast.FuncLit)
		return !isClosure
	})
	return changes
}

// text returns the string of a literal or of a constant in the same file, or the content of the SQL file that it names.
func (f sqlFiles) text(node ast.Node) string {
	path := ""
	switch node := node.(type) {
	case *ast.Ident:
		path = f.embedded[node.Name]
		if literal := initialLiteral(node); literal != nil {
			return f.text(literal)
		}
	case *ast.BasicLit:
		text, _ := strconv.Unquote(node.Value)
		if !strings.HasSuffix(text, ".sql") {
			return text
		}
		path = filepath.Join(f.project, text)
	}
	if path == "" {
		return ""
	}

	content, _ := os.ReadFile(path)
	return string(content)
}

func initialLiteral(name *ast.Ident) (literal *ast.BasicLit) {
	if name.Obj == nil {
		return nil
	}
	if spec, ok := name.Obj.Decl.(*ast.ValueSpec); ok && len(spec.Values) == 1 {
		literal, _ = spec.Values[0].(*ast.BasicLit)
	}
	return literal
}
