package lint

import (
	_ "embed"
	"fmt"
	"go/ast"
	"slices"
	"strings"
)

// plumbing lists the packages that are public only because pg is built on them. Every name that they export must
// be kept for ever, although users have no need of it.
var plumbing = []string{"collectives", "mesh", "fault", "device"}

// releasedNames has the names that those packages exported in the last release. Only a release changes it.
//
//go:embed released-names.txt
var releasedNames string

// addedNames has the reason for each name that they have exported since.
var addedNames = map[string]string{
	"collectives.Config.AskAfter": "pg passes the heartbeat limit on, so that a slow network causes no further frames",
	"mesh.Address.HeartbeatEvery": "a link beats at the pace of its stricter end, which a peer learns from the address",
	"mesh.Address.HeartbeatLimit": "the same, and a joiner in pg paces its requests by it",
	"mesh.Mesh.Blocked":           "pg says when a caller waits, so that an idle rank need not look for core dumps",
	"mesh.ReportCoreDump":         "the launcher reports a dump for ranks that cannot see each other's processes",
}

func exports(t *tree) (bad []string) {
	released := strings.Fields(releasedNames)
	t.goFiles(func(f *file) {
		if f.isTest() || !slices.Contains(plumbing, f.dir()) {
			return
		}
		for _, name := range exportedNames(f) {
			if addedNames[name] == "" && !slices.Contains(released, name) {
				bad = append(bad, fmt.Sprintf("%s: %s is newly exported: make it internal, or give the reason in addedNames", f.path, name))
			}
		}
	})
	return bad
}

// exportedNames returns a file's exported names, with the methods and fields of its exported types.
func exportedNames(f *file) (names []string) {
	add := func(owner string, ids ...*ast.Ident) {
		for _, id := range ids {
			if id.IsExported() && (owner == "" || ast.IsExported(owner)) {
				names = append(names, f.dir()+"."+strings.TrimPrefix(owner+"."+id.Name, "."))
			}
		}
	}
	ast.Inspect(f.ast, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			add(receiverOf(n), n.Name)
		case *ast.ValueSpec:
			add("", n.Names...)
		case *ast.TypeSpec:
			add("", n.Name)
			for _, member := range membersOf(n) {
				add(n.Name.Name, member.Names...)
			}
		default:
			return true
		}
		return false
	})
	return names
}

func receiverOf(d *ast.FuncDecl) (name string) {
	if d.Recv != nil {
		ast.Inspect(d.Recv.List[0].Type, func(n ast.Node) bool {
			if id, ok := n.(*ast.Ident); ok && name == "" {
				name = id.Name
			}
			return true
		})
	}
	return name
}

func membersOf(t *ast.TypeSpec) []*ast.Field {
	switch t := t.Type.(type) {
	case *ast.StructType:
		return t.Fields.List
	case *ast.InterfaceType:
		return t.Methods.List
	}
	return nil
}
