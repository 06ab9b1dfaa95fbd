package main

import (
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"slices"
	"strconv"
)

// sources describes the app's own packages. It rests on syntax alone, and has the first occurrence of each finding.
type sources struct {
	syntaxError       error
	onMessage, onCron *location
	startsServer      *location
	// The keys of uses are "operand.Name", ".Name", and literals with their quotes.
	imports, uses map[string]*location
	functions     []*function
}

// A location has a path relative to the project.
type location struct {
	path string
	line int
}

func (l *location) String() string { return fmt.Sprintf("%s:%d", l.path, l.line) }

// firstUse returns the first of the keys that the app uses, and its location, which is nil if there is none.
func (s *sources) firstUse(keys ...string) (string, *location) {
	for _, key := range keys {
		if at := s.uses[key]; at != nil {
			return key, at
		}
	}
	return "", nil
}

// scan adds the findings of one file, which has the given name in messages.
func (s *sources) scan(pkg *goPackage, path, name string) {
	source, readErr := os.ReadFile(path)
	files := token.NewFileSet()
	file, parseErr := parser.ParseFile(files, name, source, 0)
	if s.syntaxError == nil {
		s.syntaxError = errors.Join(readErr, parseErr)
	}
	at := func(node ast.Node) *location { return &location{name, files.Position(node.Pos()).Line} }
	record := func(table map[string]*location, key string, node ast.Node) {
		if table[key] == nil {
			table[key] = at(node)
		}
	}

	s.functions = append(s.functions, scanFunctions(file, findSQLFiles(source, path, name), at)...)
	ast.Inspect(file, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.ImportSpec:
			importPath, _ := strconv.Unquote(node.Path.Value)
			record(s.imports, importPath, node)
		case *ast.BasicLit:
			record(s.uses, node.Value, node)
		case *ast.FuncDecl:
			if isExport := node.Recv == nil && pkg.Name == "main"; isExport && node.Name.Name == "OnMessage" {
				s.onMessage = at(node)
			} else if isExport && node.Name.Name == "OnCron" {
				s.onCron = at(node)
			}
			// Middleware forwards this method without needing it.
			return node.Name.Name != "Hijack"
		case *ast.SelectorExpr:
			operand := ""
			if identifier, ok := node.X.(*ast.Ident); ok {
				operand = identifier.Name
			}
			record(s.uses, "."+node.Sel.Name, node)
			record(s.uses, operand+"."+node.Sel.Name, node)
			if s.startsServer == nil && isServerStart(pkg, operand, node.Sel.Name) {
				s.startsServer = at(node)
			}
		}
		return true
	})
}

func isServerStart(pkg *goPackage, operand, name string) bool {
	isServe := slices.Contains([]string{"ListenAndServe", "ListenAndServeTLS", "Serve", "ServeTLS"}, name)
	return isServe && operand != "cgi" && operand != "fasthttp" && slices.Contains(pkg.Imports, "net/http")
}
