//go:build linux

package agent

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
)

// full is a file whose disk fills up.
type full struct {
	bytes.Buffer
	room int
}

func (f *full) Write(b []byte) (int, error) {
	f.room--
	if f.room < 0 {
		return 0, errors.New("no space")
	}
	return f.Buffer.Write(b)
}

// TestRecord records the loss of a member on the same host, and replays the survivor's tape.
func TestRecord(t *testing.T) {
	for _, room := range []int{1000, 3} {
		a := start(t)
		tape := full{room: room}
		a.Record(&tape)
		dead := fault.Member{ID: fault.ID{Slot: 1, Inc: 1}, Nonce: fault.Nonce{7}, Host: member(t, a, 0).Host}
		a.begin(t, dead)
		a.Post(fault.Died{ID: dead.ID})
		a.eventually(t, func() bool { return a.machine.View().Epoch == 2 })
		a.on(func() {
			r, err := fault.Replay(tape.Bytes(), nil)
			require.NoError(t, err)
			require.Empty(t, r.Differs)
			if room == 3 {
				require.Equal(t, 2, r.Steps, "what came before the disk was full")
				return
			}
			require.Equal(t, uint64(2), r.Epoch)
			require.GreaterOrEqual(t, r.Steps, 3) // at least the start, the Died event and the Closed event
		})
	}
}

// BenchmarkRecord measures a recorded step, excluding the file write.
func BenchmarkRecord(b *testing.B) {
	me := fault.Member{ID: fault.ID{Slot: 0, Inc: 1}}
	tape := &fault.Tape{Write: func([]byte) {}, Limit: 1 << 60}
	m, _ := tape.New(fault.Config{Self: me.ID, View: fault.View{Epoch: 1, Size: 1, Capacity: 2, Members: []fault.Member{me}}}, 0)
	for b.Loop() {
		tape.Step(m, time.Millisecond, fault.Entered{Count: 1})
	}
}
