package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func runEPLB(flags string) (string, error) {
	return runEPLBOn("90,132,40,61,104,165,39,4,73,56,183,86\n20,107,104,64,19,197,187,157,172,86,16,27\n", flags)
}

func runEPLBOn(loads, flags string) (string, error) {
	cmd, out := eplbCommand(), new(bytes.Buffer)
	cmd.SetIn(strings.NewReader(loads))
	cmd.SetOut(out)
	cmd.SetErr(out)
	cmd.SetArgs(strings.Fields("- --ranks 4 " + flags))
	err := cmd.Execute()
	return out.String(), err
}

func TestEPLBPlacesAndRepairs(t *testing.T) {
	text, err := runEPLB("--slots 32 --json")
	require.NoError(t, err)
	saved := filepath.Join(t.TempDir(), "layout.json")
	require.NoError(t, os.WriteFile(saved, []byte(text), 0o600))

	text, err = runEPLB("--slots 32 --current " + saved)
	require.NoError(t, err)
	require.Contains(t, text, "2 layers of 12 experts")
	require.Regexp(t, `\n +1 +0\.9\d\d +0\.9\d\d +0 +- +0 +0\n`, text, "a good layout stays")

	text, err = runEPLB("--slots 32 --json --lose 2 --current " + saved)
	require.NoError(t, err)
	var repaired placedLayers
	require.NoError(t, json.Unmarshal([]byte(text), &repaired))
	require.Len(t, repaired.Layers, 2)
	for _, l := range repaired.Layers {
		require.Empty(t, l.Layout[2])
		require.True(t, l.SurvivesRank())
		require.NotEmpty(t, l.Moves)
	}

	text, err = runEPLB("--slots 16 --algorithm deepseek --hosts 2 --groups 4")
	require.NoError(t, err)
	require.Regexp(t, `\n +0 +\S+ +\S+ +[1-4] +6 `, text, "each group is on one host")

	for flags, want := range map[string]string{"--slots 8": "layer 0: eplb: invalid input: 8 slots cannot hold 12", "--slots 13": "a multiple of 4", "--lose 4": "from 0 to 3"} {
		_, err := runEPLB(flags)
		require.ErrorContains(t, err, want)
	}
}

func TestEPLBExpertsWithoutARow(t *testing.T) {
	const list = "expert,load\n0,5\n2,7\n"
	text, err := runEPLBOn(list, "--experts 4 --json")
	require.NoError(t, err)
	require.Regexp(t, `"experts": ?4,`, text)
	_, err = runEPLBOn(list, "--experts 2")
	require.ErrorContains(t, err, "experts 0 to 2")
}

func TestEPLBKeepsLayerNumbers(t *testing.T) {
	const header, third, fourth = "layer,a,b,c,d\n", "3,90,1,2,3\n", "4,1,2,3,90\n"
	text, err := runEPLBOn(header+third+fourth, "--json")
	require.NoError(t, err)
	require.Regexp(t, `(?s)"layer": ?3,.*"layer": ?4,`, text)
	saved := filepath.Join(t.TempDir(), "layout.json")
	require.NoError(t, os.WriteFile(saved, []byte(text), 0o600))

	text, err = runEPLBOn(header+fourth+third, "--current "+saved)
	require.NoError(t, err)
	require.Regexp(t, `\n +4 .* 0 +0\n +3 .* 0 +0\n`, text, "each layer finds its own layout, so nothing moves")
	_, err = runEPLB("--current " + saved)
	require.ErrorContains(t, err, "has no layer 0")

	for content, want := range map[string]string{"[[0]]": "the file is a JSON array", "{}": "a layout is missing", `{"layers": 1}`: "layers is a JSON number"} {
		require.NoError(t, os.WriteFile(saved, []byte(content), 0o600))
		_, err = runEPLB("--current " + saved)
		require.ErrorContains(t, err, want)
	}
}
