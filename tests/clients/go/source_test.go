package clients

// Derives from the client's source code what the client can send.

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
)

var (
	clientV1 = sync.OnceValue(func() *source { return scan("github.com/hashicorp/consul/api") })
	clientV2 = sync.OnceValue(func() *source { return scan("github.com/hashicorp/consul/api/v2") })
)

// untyped names the structs that describe what the client sends as a map.
var untyped = map[string][]string{
	"PUT /v1/session/create": {"SessionEntry"},
	"ACLAuthMethod.Config":   {"OIDCAuthMethodConfig", "KubernetesAuthMethodConfig"},
	"CAConfig.Config":        {"ConsulCAProviderConfig"},
}

type route struct {
	inputs  []string // Its own parameters ("?recurse") and headers ("Accept:").
	options []string // The inputs of QueryOptions or WriteOptions, if it takes those.
	bodies  []types.Type
}

type source struct {
	pkg       *types.Package
	info      types.Info
	functions []*ast.FuncDecl
	routes    map[string]*route     // By method and path, with * for a variable part.
	shared    []string              // The inputs that belong to no single route.
	entries   map[string]types.Type // The kinds of config entries.
}

func scan(path string) *source {
	dir := must(exec.Command("go", "list", "-f", "{{.Dir}}", path).Output())
	s := &source{routes: map[string]*route{}, entries: map[string]types.Type{}}
	positions := token.NewFileSet()
	var files []*ast.File
	for _, name := range must(filepath.Glob(strings.TrimSpace(string(dir)) + "/*.go")) {
		if !strings.HasSuffix(name, "_test.go") {
			file := must(parser.ParseFile(positions, name, nil, 0))
			files = append(files, file)
			s.functions = append(s.functions, nodes[*ast.FuncDecl](file)...)
		}
	}
	s.info.Types = map[ast.Expr]types.TypeAndValue{}
	s.info.Defs = map[*ast.Ident]types.Object{}
	s.info.Uses = map[*ast.Ident]types.Object{}
	// Only the client's own types matter. Imports stay unresolved, so errors are expected.
	checker := types.Config{Error: func(error) {}}
	s.pkg, _ = checker.Check(path, positions, files, &s.info)
	for _, function := range s.functions {
		s.scanFunction(function)
	}
	for _, clause := range nodes[*ast.CaseClause](s.function("makeConfigEntry")) {
		for _, kind := range clause.List {
			s.entries[s.texts(clause, kind)[0]] = s.info.TypeOf(nodes[*ast.CompositeLit](clause)[0])
		}
	}
	return s
}

func nodes[T ast.Node](root ast.Node) (found []T) {
	for node := range ast.Preorder(root) {
		if match, ok := node.(T); ok {
			found = append(found, match)
		}
	}
	return found
}

func (s *source) function(name string) *ast.FuncDecl {
	for _, function := range s.functions {
		if function.Name.Name == name {
			return function
		}
	}
	panic("the client no longer has the function " + name)
}

// clientMethod returns the name of the called method, if it is one of Client or of request.
func (s *source) clientMethod(call *ast.CallExpr) string {
	if selector, ok := call.Fun.(*ast.SelectorExpr); ok {
		receiver := typeName(element(s.info.TypeOf(selector.X)))
		if receiver == "Client" || receiver == "request" {
			return selector.Sel.Name
		}
	}
	return ""
}

func (s *source) scanFunction(function *ast.FuncDecl) {
	var names, options []string
	var bodies []types.Type
	for _, call := range nodes[*ast.CallExpr](function) {
		switch method := s.clientMethod(call); method {
		case "newRequest":
			for _, verb := range s.texts(function, call.Args[0]) {
				names = append(names, prefixed(verb+" ", s.texts(function, call.Args[1]))...)
			}
		case "query", "write", "delete":
			verb := map[string]string{"query": "GET ", "write": "PUT ", "delete": "DELETE "}[method]
			names = append(names, prefixed(verb, s.texts(function, call.Args[0]))...)
			options = s.inputs(s.function("setQueryOptions"))
			if method == "write" {
				options = s.inputs(s.function("setWriteOptions"))
				bodies = append(bodies, s.info.TypeOf(call.Args[1]))
			}
		case "setQueryOptions", "setWriteOptions":
			options = s.inputs(s.function(method))
		}
	}
	for _, assignment := range nodes[*ast.AssignStmt](function) {
		if strings.HasSuffix(types.ExprString(assignment.Lhs[0]), ".obj") {
			bodies = append(bodies, s.info.TypeOf(assignment.Rhs[0]))
		}
	}
	if len(names) == 0 {
		s.shared = append(s.shared, s.inputs(function)...)
	}
	for _, name := range names {
		if strings.HasSuffix(name, " *") {
			// Raw and the helpers above take any path. Elsewhere, the scan would miss a route.
			helpers := []string{"query", "write", "delete"}
			if !slices.Contains(helpers, strings.ToLower(function.Name.Name)) {
				panic("cannot derive the path in " + function.Name.Name)
			}
			continue
		}
		if s.routes[name] == nil {
			s.routes[name] = &route{bodies: s.described(name)}
		}
		r := s.routes[name]
		r.inputs = append(r.inputs, s.inputs(function)...)
		r.options = append(r.options, options...)
		r.bodies = append(r.bodies, bodies...)
	}
}

var setter = regexp.MustCompile(`\.(params|[hH]eader)\.(Set|Add)$`)

// inputs returns the parameters and headers that a function sets.
func (s *source) inputs(function *ast.FuncDecl) (found []string) {
	for _, call := range nodes[*ast.CallExpr](function) {
		called := types.ExprString(call.Fun)
		if strings.HasSuffix(called, ".SetBasicAuth") {
			found = append(found, "Authorization:")
		}
		match := setter.FindStringSubmatch(called)
		if match == nil {
			continue
		}
		for _, name := range s.texts(function, call.Args[0]) {
			switch {
			case match[1] != "params":
				found = append(found, name+":")
			case name == "*":
				found = append(found, prefixed("?", s.keysOfCallers(function))...)
			default:
				found = append(found, "?"+name)
			}
		}
	}
	return found
}

// keysOfCallers finds the parameters of a function that gets them as a map.
func (s *source) keysOfCallers(callee *ast.FuncDecl) (keys []string) {
	isCallee := func(name *ast.Ident) bool { return s.info.Uses[name] == s.info.Defs[callee.Name] }
	isMap := func(e ast.Expr) bool { return fmt.Sprint(s.info.TypeOf(e)) == "map[string]string" }
	for _, caller := range s.functions {
		if !slices.ContainsFunc(nodes[*ast.Ident](caller), isCallee) {
			continue
		}
		for _, index := range nodes[*ast.IndexExpr](caller) {
			if isMap(index.X) {
				keys = append(keys, s.texts(caller, index.Index)...)
			}
		}
		for _, literal := range nodes[*ast.CompositeLit](caller) {
			if isMap(literal) {
				for _, pair := range nodes[*ast.KeyValueExpr](literal) {
					keys = append(keys, s.texts(caller, pair.Key)...)
				}
			}
		}
	}
	if len(keys) == 0 {
		panic("cannot derive the parameters in " + callee.Name.Name)
	}
	return keys
}

// texts returns the values that a string expression can have, with * for what is not constant.
func (s *source) texts(scope ast.Node, expression ast.Expr) (found []string) {
	if value := s.info.Types[expression].Value; value != nil {
		return []string{constant.StringVal(value)}
	}
	switch e := expression.(type) {
	case *ast.BinaryExpr:
		for _, left := range s.texts(scope, e.X) {
			found = append(found, prefixed(left, s.texts(scope, e.Y))...)
		}
	case *ast.CallExpr:
		if types.ExprString(e.Fun) == "fmt.Sprintf" {
			format := s.texts(scope, e.Args[0])[0]
			found = append(found, regexp.MustCompile(`%\w`).ReplaceAllString(format, "*"))
		}
	case *ast.Ident:
		for _, assignment := range nodes[*ast.AssignStmt](scope) {
			if types.ExprString(assignment.Lhs[0]) == e.Name {
				found = append(found, s.texts(scope, assignment.Rhs[0])...)
			}
		}
	}
	if len(found) == 0 {
		return []string{"*"}
	}
	return found
}

func prefixed(prefix string, texts []string) (all []string) {
	for _, text := range texts {
		all = append(all, prefix+text)
	}
	return all
}

func (s *source) described(item string) (found []types.Type) {
	for _, name := range untyped[item] {
		found = append(found, s.pkg.Scope().Lookup(name).Type())
	}
	return found
}

// element removes pointers, slices and maps from a type.
func element(t types.Type) types.Type {
	if t == nil {
		return types.Typ[types.Invalid]
	}
	if container, ok := t.Underlying().(interface{ Elem() types.Type }); ok {
		return element(container.Elem())
	}
	return types.Unalias(t)
}

const unnamed = "unnamed"

func typeName(t types.Type) string {
	if named, ok := t.(*types.Named); ok {
		return named.Obj().Name()
	}
	return unnamed
}

// jsonKey returns the name of a field in JSON, which is "-" for a field that is never sent.
func jsonKey(name string, tag reflect.StructTag) string {
	if key, _, _ := strings.Cut(tag.Get("json"), ","); key != "" {
		return key
	}
	return name
}

type sourceField struct {
	item  string // Such as "ACLToken.Local".
	key   string
	types []types.Type
}

func (s *source) fields(t types.Type) (found []sourceField) {
	structure, ok := element(t).Underlying().(*types.Struct)
	if !ok {
		return nil
	}
	for i := range structure.NumFields() {
		field := structure.Field(i)
		key := jsonKey(field.Name(), reflect.StructTag(structure.Tag(i)))
		item := typeName(element(t)) + "." + field.Name()
		if field.Embedded() {
			found = append(found, s.fields(field.Type())...)
		} else if field.Exported() && key != "-" {
			found = append(found, sourceField{item, key, append(s.described(item), field.Type())})
		}
	}
	return found
}

// constants returns the values that the client defines for a named string type.
func (s *source) constants(ofType string) (values []string) {
	if ofType == unnamed {
		return nil
	}
	for _, name := range s.pkg.Scope().Names() {
		c, ok := s.pkg.Scope().Lookup(name).(*types.Const)
		if !ok || typeName(c.Type()) != ofType || c.Val().Kind() != constant.String {
			continue
		}
		if value := constant.StringVal(c.Val()); value != "" {
			values = append(values, value)
		}
	}
	return values
}
