package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"os/exec"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/internal/base/knob"
)

// importTimeout allows for an import of torch from a network file system.
const importTimeout = 2 * time.Minute

// torchScript prints the fields of checks.Torch. A folder named serry in the working directory is not the package.
const torchScript = `
import importlib.util, sys
sys.path = [p for p in sys.path if p]
if getattr(importlib.util.find_spec("serry"), "origin", None):
    import serry._doctor
    serry._doctor.main()
else:
    print("{}")
`

// ExamineTorch asks the Python that serry run would use. That imports torch, and so takes seconds.
func ExamineTorch(ctx context.Context) (t checks.Torch) {
	name, _ := knob.Python.Get()
	python, err := exec.LookPath(name)
	if err != nil {
		return t
	}
	ctx, cancel := context.WithTimeout(ctx, importTimeout)
	defer cancel()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, python, "-c", torchScript)
	cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
	out, err := cmd.Output()
	if err == nil {
		err = json.Unmarshal([]byte(lastLine(string(out))), &t)
	}
	if err != nil {
		t.Package, t.Error = true, "importing serry has failed ("+err.Error()+"): "+lastLine(stderr.String())
	}
	t.Python = python
	return t
}

func lastLine(text string) string {
	text = strings.TrimSpace(text)
	return text[strings.LastIndexByte(text, '\n')+1:]
}
