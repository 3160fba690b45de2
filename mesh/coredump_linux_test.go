package mesh

import (
	"testing"
	"time"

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
	require.Eventually(t, m.loop.dumps.resting.Load, time.Minute, time.Millisecond, "an idle process still looks")
	m.Blocked(true)
	time.Sleep(m.cfg.HeartbeatLimit) // the watch must outlast several looks
	k.tell("dump %s", dir)
	r.wait(t, "died kid")
	require.True(t, new(coredump.Reader).InProgress(k.cmd.Process.Pid), "the dump has ended, or was cut short")
	require.Zero(t, r.count("died bystander"))
}
