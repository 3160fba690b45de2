package mesh

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/coredump"
	"github.com/serry-project/serry/internal/testing/dump"
)

func init() { dumpCore = dump.Slowly }

func TestAPeerThatDumpsCoreHasDied(t *testing.T) {
	dump.SkipUnlessPossible(t)
	r, dir := newRec(), t.TempDir()
	m := open(t, testConfig(t, "parent"), r)
	spawn(t, "bystander").link(m)
	k := spawn(t, "kid")
	k.link(m)
	k.tell("dump %s", dir)
	r.wait(t, "died kid")
	require.True(t, coredump.InProgress(k.cmd.Process.Pid), "the dump has ended, or was cut short")
	require.Zero(t, r.count("died bystander"))
}
