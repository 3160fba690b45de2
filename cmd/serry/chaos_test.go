package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/chaos"
	"github.com/serry-project/serry/cmd/serry/internal/outfile"
)

func TestChaosCommandLine(t *testing.T) {
	for _, c := range []struct {
		args []string
		code int
		says string
	}{
		{[]string{"chaos", "--scenario", "list"}, 0, "coordinator"},
		{[]string{"chaos", "--help"}, 0, "--scenario"},
		{[]string{"chaos", "--scenario", "none"}, 2, "want list, all or one of kills"},
		{[]string{"chaos", "--ranks", "2"}, 2, "--ranks 2: want a number from 3"},
		{[]string{"chaos", "--kinds", "rain"}, 2, "want some of point,kill"},
		{[]string{"chaos", "--faultpoint", "/nowhere/serry"}, 1, "--faultpoint"},
		{[]string{"chaos", "extra"}, 2, "unknown command"},
	} {
		var out, errs bytes.Buffer
		require.Equal(t, c.code, run(c.args, &out, &errs), "%v: %s", c.args, errs.String())
		require.Contains(t, out.String()+errs.String(), c.says, "%v", c.args)
	}
}

// TestResultsHaveAPlace: what cannot be written is refused before the work, and a wrong command line leaves no file.
func TestResultsHaveAPlace(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for _, cmd := range []string{"chaos --faults 1000000", "sim --schedules 1000000000", "sim views"} {
		flags := []string{"--json"}
		switch cmd {
		case "chaos --faults 1000000":
			flags = append(flags, "--keep")
		case "sim views":
			flags = append(flags, "--plot")
		}
		for _, flag := range flags {
			var out, errs bytes.Buffer
			require.Equal(t, 1, run(append(strings.Fields(cmd), flag, file+"/in.svg"), &out, &errs), "%s %s", cmd, flag)
			require.Contains(t, errs.String(), flag)
			require.Empty(t, out.String())
		}
	}
	for _, cmd := range []string{"chaos --ranks 2", "sim --ranks 1", "sim views --ranks 1", "sim views --plot x.gif"} {
		var out, errs bytes.Buffer
		require.Equal(t, 2, run(append(strings.Fields(cmd), "--json", filepath.Join(dir, "new")), &out, &errs), cmd)
		require.NoFileExists(t, filepath.Join(dir, "new"), cmd)
	}
}

// TestChaosResults: what others read from the JSON, and the exit code by a violation.
func TestChaosResults(t *testing.T) {
	r := &chaos.Result{Name: "chaos", Seed: 3, Faults: 2, ByPoint: map[string]chaos.Point{"seal.after": {Faults: 2}}}
	file := filepath.Join(t.TempDir(), "chaos.json")
	var out bytes.Buffer
	to, err := outfile.Open("--json", file)
	require.NoError(t, err)
	require.NoError(t, chaosResults(&out, []*chaos.Result{r}, to, true, false))
	require.Contains(t, out.String(), "seal.after")
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	var doc map[string]any
	require.NoError(t, json.Unmarshal(b, &doc))
	for _, key := range []string{"faults", "violations", "hangs", "wrong_blames", "resume_ms", "by_point", "command", "seed", "machine"} {
		require.Contains(t, doc, key)
	}
	for _, key := range []string{"p50", "p99", "max"} {
		require.Contains(t, doc["resume_ms"], key)
	}
	r.Violations = 1
	to, err = outfile.Open("--json", "")
	require.NoError(t, err)
	require.Error(t, chaosResults(&out, []*chaos.Result{r}, to, true, false))
}
