package doctor

import (
	"context"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
)

// torchScript prints the fields of checks.Torch as JSON. It ignores a folder named serry in the working directory.
const torchScript = `
import importlib.util, sys
sys.path = [p for p in sys.path if p]
if getattr(importlib.util.find_spec("serry"), "origin", None):
    import serry._doctor
    serry._doctor.main()
else:
    print("{}")
`

// ExamineTorch gathers the facts about torch from the Python that serry run would use. That imports torch, and so takes seconds.
func ExamineTorch(ctx context.Context) (t checks.Torch) {
	python := findPython()
	if python == "" {
		return t
	}
	err := askPython(ctx, python, torchScript, &t)
	if err != nil {
		t.Package, t.Error = true, "importing serry has failed "+err.Error()
	}
	t.Python = python
	return t
}
