package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
)

func TestReplayCommand(t *testing.T) {
	var tape []byte
	r := &fault.Tape{Write: func(b []byte) { tape = append(tape, b...) }}
	me := fault.Member{ID: fault.ID{Slot: 0, Inc: 1}}
	m, _ := r.New(fault.Config{Self: me.ID, View: fault.View{Epoch: 1, Size: 1, Capacity: 2, Members: []fault.Member{me}}}, 0)
	r.Step(m, time.Millisecond, fault.Entered{Count: 7})
	good, bad := filepath.Join(t.TempDir(), "good"), filepath.Join(t.TempDir(), "bad")
	require.NoError(t, os.WriteFile(good, tape, 0o644))
	require.NoError(t, os.WriteFile(bad, append(bytes.Clone(tape[:len(tape)-1]), tape[len(tape)-1]^1), 0o644))
	for _, c := range []struct {
		args []string
		code int
		says []string
	}{
		{[]string{"replay", good}, 0, []string{"good:\nat 0s: rank 0 begins in epoch 1, with rank 0\n", "\nat 1ms: the caller has entered Boundary 7\n", "good: rank 0 (incarnation 1), up to epoch 1: 2 steps replayed identically"}},
		{[]string{"replay", "-v", good}, 0, []string{"Boundary 7\n        Entered{Count 7}\n"}},
		{[]string{"replay", "-q", good, bad}, 1, []string{"2 steps", "bad: the log is damaged"}},
		{[]string{"replay", "/nowhere", good}, 1, []string{"no such file", "2 steps"}},
		{[]string{"replay", "/dev/zero", "/tmp"}, 1, []string{"/dev/zero: not a membership log", "is a directory"}},
		{[]string{"replay", "/dev/null"}, 0, []string{"/dev/null: the tape is empty"}},
		{[]string{"replay"}, 2, []string{"at least 1 arg"}},
	} {
		var out, errs bytes.Buffer
		require.Equal(t, c.code, run(c.args, &out, &errs), "%v: %s", c.args, errs.String())
		for _, want := range c.says {
			require.Contains(t, out.String()+errs.String(), want, "%v", c.args)
		}
	}
}
