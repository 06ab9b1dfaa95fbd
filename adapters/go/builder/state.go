package main

import (
	"errors"
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"path"
	"regexp"
	"slices"
	"strings"
)

var (
	// requestType matches a parameter of the handlers of net/http and the common frameworks.
	requestType = regexp.MustCompile(`^\*?(http\.(ResponseWriter|Request)|(gin|echo|iris|buffalo)\.Context|fiber\.Ctx)$`)
	// randomCall matches the calls that generate keys.
	randomCall = regexp.MustCompile(`^(rand\.(Read|Text)|securecookie\.GenerateRandomKey|\w+\.GenerateKey)$`)
	// payloadMethod matches the methods that take a request, although their receiver belongs to that request.
	payloadMethod = regexp.MustCompile(`^\.(?i:bind|decode|parse|render|validate)`)
	// queryMethods let start-up code check whether its rows exist.
	queryMethods = []string{".QueryRow", ".QueryRowContext", ".Query", ".QueryContext", ".Count", ".First"}
	// memoryStores keep the sessions or other data of handlers.
	memoryStores = []string{
		"github.com/gin-contrib/sessions/memstore", "github.com/quasoft/memstore", "github.com/patrickmn/go-cache",
	}
)

// A function has the facts from which sharedState infers what requests do. Calls are resolved by name, without types.
type function struct {
	// name is "package.Function" or ".Method". Variables are initialised in "package.init".
	name      string
	isHandler bool
	calls     []string
	// writes change memory that outlives the call.
	writes []write
	// concurrentWrites are calls such as Store, which count if the app has a sync.Map or an atomic value.
	concurrentWrites []write
	rowChanges       []rowChange
	// random is the first call that generates a key, and fileWrite the first that replaces a file.
	random, fileWrite *write
}

type write struct {
	at      *location
	operand string
}

// A finding is code that works only in a single process.
type finding struct {
	// name is the entry of build.cache_only that accepts it.
	name, problem, fix string
}

// checkState rejects the findings that the project file does not declare to be caches.
func (r request) checkState(p *program) error {
	var problems []error
	reported := slices.Clone(r.CacheOnly)
	for _, found := range p.sharedState() {
		if !slices.Contains(reported, found.name) {
			reported = append(reported, found.name)
			problems = append(problems, unsupported("%s; %s, or if this is only a cache, add %q to `build.cache_only` "+
				"in coracle.toml", found.problem, found.fix, found.name))
		}
	}
	return errors.Join(problems...)
}

// sharedState describes the code that works only if all requests run in one process.
func (p *program) sharedState() []finding {
	inRequests := p.reachable(func(f *function) bool { return f.isHandler }, nil)
	return slices.Concat(p.requestState(inRequests), p.startupState(inRequests))
}

func (p *program) requestState(inRequests []*function) (findings []finding) {
	_, concurrentType := p.firstUse("sync.Map", "atomic.Int32", "atomic.Int64", "atomic.Uint32", "atomic.Uint64")
	var writes []write
	for _, f := range inRequests {
		writes = append(writes, f.writes...)
		if concurrentType != nil {
			writes = append(writes, f.concurrentWrites...)
		}
		if w := f.fileWrite; w != nil && p.uses[".Lock"] != nil {
			problem := fmt.Sprintf("%s: handlers write a file, but instances share no mutex", w.at)
			findings = append(findings, finding{w.operand, problem, "use the database"})
		}
	}
	for _, store := range memoryStores {
		if at := p.imports[store]; at != nil {
			writes = append(writes, write{at, store})
		}
	}

	for _, w := range writes {
		problem := fmt.Sprintf("%s: handlers keep state in %s, but instances share no memory", w.at, w.operand)
		findings = append(findings, finding{w.operand, problem, "use the database"})
	}
	return findings
}

func (p *program) startupState(inRequests []*function) (findings []finding) {
	isStart := func(f *function) bool { return f.name == "main.main" || path.Ext(f.name) == ".init" }
	// Calls are matched by name, so a function that requests also call may not run at start-up.
	onlyAtStart := p.reachable(isStart, inRequests)
	isQuery := func(call string) bool { return slices.Contains(queryMethods, call) }
	isGuarded := slices.ContainsFunc(onlyAtStart, func(f *function) bool { return slices.ContainsFunc(f.calls, isQuery) })

	for _, f := range p.reachable(isStart, nil) {
		isOnlyAtStart := slices.Contains(onlyAtStart, f)
		for _, change := range f.rowChanges {
			if change.effect == dropsTables || (isOnlyAtStart && (change.effect != insertsRows || !isGuarded)) {
				problem := fmt.Sprintf("%s: start-up code %s, and runs again in every new instance", change.at, change.effect)
				findings = append(findings, finding{path.Ext(f.name)[1:], problem, "move that to a migration"})
			}
		}
		if f.random != nil && isOnlyAtStart {
			problem := fmt.Sprintf("%s: a key is generated at start-up, so it differs in each instance", f.random.at)
			findings = append(findings, finding{f.random.operand, problem, "use a secret"})
		}
	}

	for _, scheduler := range p.dependenciesIn(schedulers) {
		if at := p.imports[scheduler]; at != nil {
			problem := fmt.Sprintf("%s: %s runs its jobs only during requests, and in every instance", at, scheduler)
			findings = append(findings, finding{scheduler, problem, "use OnCron and a cron trigger"})
		}
	}
	return findings
}

// reachable returns the roots and the functions that they call, directly or not.
func (s *sources) reachable(isRoot func(*function) bool, excluded []*function) (found []*function) {
	byName := map[string][]*function{}
	for _, f := range s.functions {
		if isRoot(f) {
			found = append(found, f)
		} else if !slices.Contains(excluded, f) {
			byName[f.name] = append(byName[f.name], f)
		}
	}

	for index := 0; index < len(found); index++ {
		for _, name := range found[index].calls {
			found = append(found, byName[name]...)
			delete(byName, name)
		}
	}
	return found
}

// A functionScanner fills one function. It needs a file whose identifiers the parser has resolved.
type functionScanner struct {
	*function
	pkg      string
	at       func(ast.Node) *location
	scope    ast.Node
	receiver *ast.FieldList
	hasLock  bool
}

func scanFunctions(file *ast.File, files sqlFiles, at func(ast.Node) *location) (functions []*function) {
	for _, declaration := range file.Decls {
		s := functionScanner{function: &function{}, pkg: file.Name.Name, at: at, scope: declaration}
		s.name = s.pkg + ".init"
		if node, ok := declaration.(*ast.FuncDecl); ok {
			s.name = s.pkg + "." + node.Name.Name
			s.receiver = node.Recv
			if s.receiver != nil {
				s.name = "." + node.Name.Name
			}
			isRoute := takesRequest(node.Type) && !payloadMethod.MatchString(s.name)
			s.isHandler = isRoute || s.name == "main.OnMessage" || s.name == "main.OnCron"
			s.rowChanges = findRowChanges(node, files, at)
		}
		functions = append(functions, s.scan()...)
	}
	return functions
}

// scan returns the function, and the handlers that it defines as closures.
func (s *functionScanner) scan() []*function {
	functions := []*function{s.function}
	ast.Inspect(s.scope, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncLit:
			if !s.isHandler && takesRequest(node.Type) {
				handler := functionScanner{function: &function{isHandler: true}, pkg: s.pkg, at: s.at, scope: node}
				functions = append(functions, handler.scan()...)
				return false
			}
		case *ast.AssignStmt:
			for _, operand := range node.Lhs {
				if changesState(node, operand) {
					s.recordWrite(operand, s.hasLock)
				}
			}
		case *ast.IncDecStmt:
			s.recordWrite(node.X, s.hasLock)
		case *ast.SendStmt:
			s.recordWrite(node.Chan, true)
		case *ast.CallExpr:
			s.recordCall(node)
			// Each instance can repeat the initialisation in a sync.Once.
			return path.Ext(types.ExprString(node.Fun)) != ".Do"
		}
		return true
	})
	return functions
}

func (s *functionScanner) recordCall(call *ast.CallExpr) {
	name := types.ExprString(call.Fun)
	s.calls = append(s.calls, name, s.pkg+"."+name)
	switch {
	case s.random == nil && randomCall.MatchString(name):
		s.random = &write{s.at(call), name}
	case s.fileWrite == nil && slices.Contains(fileWrites, name):
		s.fileWrite = &write{s.at(call), name}
	case name == "delete" && len(call.Args) > 0:
		s.recordWrite(call.Args[0], s.hasLock)
	case strings.HasPrefix(name, "atomic.Add") && len(call.Args) > 0:
		s.recordWrite(call.Args[0], true)
	}

	method, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return
	}
	s.calls = append(s.calls, "."+method.Sel.Name)
	s.hasLock = s.hasLock || method.Sel.Name == "Lock"

	isStore := strings.HasSuffix(method.Sel.Name, "Store") && len(call.Args) == 2
	isIncrement := method.Sel.Name == "Add" && len(call.Args) == 1 && types.ExprString(call.Args[0]) == "1"
	if (isStore || isIncrement) && s.isShared(method.X, true) {
		s.concurrentWrites = append(s.concurrentWrites, write{s.at(call), types.ExprString(method.X)})
	}
}

func (s *functionScanner) recordWrite(operand ast.Expr, isSynchronized bool) {
	if s.isShared(operand, isSynchronized) {
		variable, _, _ := strings.Cut(strings.TrimLeft(types.ExprString(operand), "&*"), "[")
		s.writes = append(s.writes, write{s.at(operand), variable})
	}
}

// isShared reports whether an operand outlives the request.
func (s *functionScanner) isShared(operand ast.Expr, isSynchronized bool) bool {
	root := rootOf(operand)
	switch {
	case root == nil || root.Name == "_" || root.Name == "err":
		return false
	case root.Obj == nil || !contains(s.scope, root.Obj.Pos()):
		return true
	}

	// Most receivers belong to one request, unless the method is a handler or expects concurrent calls.
	return s.receiver != nil && contains(s.receiver, root.Obj.Pos()) && (s.isHandler || isSynchronized)
}

// changesState excludes the assignment of a new object to a variable, which is how connections are opened lazily.
func changesState(assignment *ast.AssignStmt, operand ast.Expr) bool {
	if _, isElement := operand.(*ast.IndexExpr); isElement || assignment.Tok != token.ASSIGN {
		return assignment.Tok != token.DEFINE
	}

	switch value := assignment.Rhs[0].(type) {
	case *ast.CallExpr:
		return types.ExprString(value.Fun) == "append"
	case *ast.UnaryExpr:
		return value.Op != token.AND
	}
	return true
}

func takesRequest(signature *ast.FuncType) bool {
	return slices.ContainsFunc(signature.Params.List, func(parameter *ast.Field) bool {
		return requestType.MatchString(types.ExprString(parameter.Type))
	})
}

// rootOf returns the variable of an operand such as a.b[c], or nil if there is none.
func rootOf(operand ast.Expr) *ast.Ident {
	switch node := ast.Unparen(operand).(type) {
	case *ast.Ident:
		return node
	case *ast.SelectorExpr:
		return rootOf(node.X)
	case *ast.IndexExpr:
		return rootOf(node.X)
	case *ast.StarExpr:
		return rootOf(node.X)
	case *ast.UnaryExpr:
		return rootOf(node.X)
	}
	return nil
}

func contains(node ast.Node, position token.Pos) bool {
	return node.Pos() <= position && position < node.End()
}
