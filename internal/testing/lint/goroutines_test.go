package lint

import (
	"fmt"
	"go/ast"
	"go/types"
	"path"
	"slices"
	"strings"
)

// library is what a program in another language loads: there a panic must not end the process.
const library = "bindings/c"

// goroutines wants each goroutine of the library to begin with `defer bug.Caught()`, or bug.Returned.
func goroutines(t *tree) (bad []string) {
	linked := []string{library}
	for i := 0; i < len(linked); i++ {
		t.goFiles(func(f *file) {
			if f.dir() != linked[i] || f.testOnly() {
				return
			}
			for _, p := range f.imports() {
				if to, ok := t.within(p); ok && !slices.Contains(linked, to) {
					linked = append(linked, to)
				}
			}
		})
	}
	caught := map[string]bool{} // functions that begin so, "folder.name"
	t.goFiles(func(f *file) {
		for _, d := range f.ast.Decls {
			if fn, ok := d.(*ast.FuncDecl); ok && fn.Body != nil && catches(fn.Body) {
				caught[path.Join(f.dir(), fn.Name.Name)] = true
			}
		}
	})
	t.goFiles(func(f *file) {
		if f.testOnly() || !slices.Contains(linked, f.dir()) {
			return
		}
		check := func(at ast.Node, fun ast.Expr) {
			switch x := fun.(type) {
			case *ast.FuncLit:
				if catches(x.Body) {
					return
				}
			case *ast.SelectorExpr:
				if caught[path.Join(f.dir(), x.Sel.Name)] {
					return
				}
			}
			bad = append(bad, fmt.Sprintf("%s: a goroutine that does not begin with defer bug.Caught(): a panic in it would end a program that loads libserry.so.0", f.at(at)))
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			switch x := n.(type) {
			case *ast.GoStmt:
				check(x, x.Call.Fun)
			case *ast.CallExpr: // of a sync.WaitGroup or errgroup.Group; pg's ground catches itself
				if sel, ok := x.Fun.(*ast.SelectorExpr); ok && sel.Sel.Name == "Go" && len(x.Args) == 1 && !strings.HasSuffix(types.ExprString(sel.X), "ground") {
					check(x, x.Args[0])
				}
			}
			return true
		})
	})
	return bad
}

// catches says that a function begins with one of bug's.
func catches(body *ast.BlockStmt) bool {
	if len(body.List) == 0 {
		return false
	}
	d, ok := body.List[0].(*ast.DeferStmt)
	if !ok {
		return false
	}
	name := types.ExprString(d.Call.Fun)
	return name == "bug.Caught" || name == "bug.Returned"
}
