package agent

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/witness"
)

// mute is a witness that does not answer.
type mute struct{ witness.Witness }

func (mute) Swap(ctx context.Context, _, _ []byte) ([]byte, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// A Vote never blocks its caller, and calls its answer function within the time limit, whatever the witness does.
func TestVote(t *testing.T) {
	m := witness.NewMemory().World("a")
	require.NoError(t, m.Create(t.Context(), []byte("0")))
	for _, c := range []struct {
		w    witness.Witness
		want fault.Witnessed
	}{
		{m, fault.Witnessed{Held: []byte("1")}},
		{mute{}, fault.Witnessed{Err: context.DeadlineExceeded.Error()}},
	} {
		answers := make(chan fault.Witnessed) // unbuffered, and not read until VoteOf has returned
		VoteOf(c.w)(fault.AskWitness{Old: []byte("0"), New: []byte("1"), Within: 50 * time.Millisecond}, func(a fault.Witnessed) { answers <- a })
		select {
		case a := <-answers:
			require.Equal(t, c.want, a)
		case <-time.After(10 * time.Second):
			t.Fatal("no answer")
		}
	}
}
