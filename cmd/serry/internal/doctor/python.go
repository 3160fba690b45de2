package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
)

// importTimeout allows for an import of torch from a network file system.
const importTimeout = 2 * time.Minute

// findPython returns the path of the Python that serry run would use, or "" if there is none.
func findPython() string {
	name, _ := knob.Python.Get()
	python, err := exec.LookPath(name)
	if err != nil {
		return ""
	}
	return python
}

// askPython runs a script, and decodes the JSON of its last line into answer. An error reads "(cause): last line of stderr".
func askPython(ctx context.Context, python, script string, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, importTimeout)
	defer cancel()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, python, "-c", script)
	cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
	out, err := cmd.Output()
	if err == nil {
		err = json.Unmarshal([]byte(lastLine(string(out))), answer)
	}
	if err != nil {
		return fmt.Errorf("(%w): %s", err, lastLine(stderr.String()))
	}
	return nil
}

func lastLine(text string) string {
	text = strings.TrimSpace(text)
	return text[strings.LastIndexByte(text, '\n')+1:]
}
