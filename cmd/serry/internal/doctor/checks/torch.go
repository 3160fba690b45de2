package checks

// Torch holds the facts about torch in the Python that serry run uses for scripts.
type Torch struct {
	Python  string // its path; empty if there is none
	Package bool   // the package serry is installed
	Version string // the version of torch; empty if torch is missing
	Adapter string // the compiled adapter that was loaded; empty if it is not compiled yet
	Error   string
}

// Finding reports whether init_process_group("serry") can work. It is never a failure, because Go and C programs do not need that.
func (t Torch) Finding() Finding {
	const check = "torch"
	switch {
	case t.Python == "":
		return Finding{check, Note, "there is no Python, which only torch programs need", "for those, set SERRY_PYTHON to the Python that has torch"}
	case !t.Package:
		return Finding{check, Note, t.Python + " does not have the package serry, which only torch programs need",
			"for those, install it (docs/guides/install.md), or set SERRY_PYTHON to the Python that has it"}
	case t.Error != "":
		return Finding{check, Warning, t.Error, "correct that, and then run: " + t.Python + " -m serry._build"}
	case t.Adapter == "":
		return Finding{check, Note, "the adapter for torch " + t.Version + " is not compiled yet, so the first process group will take minutes",
			"compile it now: " + t.Python + " -m serry._build"}
	}
	return Finding{check, OK, "torch " + t.Version + " loads the adapter " + t.Adapter, ""}
}
