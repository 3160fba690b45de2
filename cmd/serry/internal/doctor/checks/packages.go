package checks

import (
	"slices"
	"strings"
)

// Package holds the facts about a Python package that both serry and another project provide. pip lets either overwrite the other without a
// warning, so an engine can bypass serry unnoticed.
type Package struct {
	Name      string         // its import name
	Folder    string         // the folder that it would be imported from; empty if it is missing
	Ours      bool           // the __init__.py there is serry's
	Installed []Distribution // all distributions that provide a package of this name
	Error     string         // the error from importing serry's package, if any
}

// Distribution is a project that pip has installed.
type Distribution struct {
	Name, Version string
	Folder        string // the folder of its package
}

func (d Distribution) ours() bool { return strings.HasPrefix(d.Name, "serry-") }

func describe(distributions []Distribution) string {
	var names []string
	for _, d := range distributions {
		names = append(names, d.Name+" "+d.Version)
	}
	return strings.Join(names, " and ")
}

// Finding reports which project's package a Python imports. Importing another project's is a warning only if serry's is installed too.
func (p Package) Finding(python string) Finding {
	own := "serry-" + strings.ReplaceAll(p.Name, "_", "-")
	var here, hidden []Distribution
	var names []string
	for _, d := range p.Installed {
		names = append(names, d.Name)
		if d.Folder == p.Folder {
			here = append(here, d)
		} else {
			hidden = append(hidden, d)
		}
	}
	hasOurs := slices.ContainsFunc(p.Installed, Distribution.ours)
	reinstall := "run " + python + " -m pip uninstall " + strings.Join(names, " ") + ", and then install only one of them"
	whose := "another project's " + p.Name
	if p.Ours {
		whose = "serry's " + p.Name
	}
	imports := python + " imports " + whose + " from " + p.Folder
	if len(here) == 1 {
		imports += " (" + describe(here) + ")"
	}
	if len(hidden) > 0 {
		imports += ", which hides " + describe(hidden)
	}
	switch {
	case p.Folder == "" && hasOurs:
		return Finding{p.Name, Warning, python + " has no " + p.Name + ", although " + own + " is installed: uninstalling another project's has removed it",
			"install " + own + " again, with pip's --force-reinstall --no-deps"}
	case p.Folder == "":
		return Finding{p.Name, Note, python + " has no " + p.Name + ", which only programs that import it need", ""}
	case len(here) > 1 && hasOurs:
		return Finding{p.Name, Warning, imports + ", where " + describe(here) + " have overwritten each other's files", reinstall}
	case p.Error != "":
		return Finding{p.Name, Warning, imports + ", but that fails: " + p.Error, "keep only one " + p.Name + " on that Python's path"}
	case p.Ours:
		return Finding{p.Name, OK, imports, ""}
	case hasOurs:
		return Finding{p.Name, Warning, imports, reinstall}
	}
	return Finding{p.Name, Note, imports, "to use serry's, replace it with " + own + " (docs/guides/install.md)"}
}
