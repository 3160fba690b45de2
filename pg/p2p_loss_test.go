package pg

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/pg/internal/p2p"
)

func keeping(t *testing.T, f func(t *testing.T, ctx context.Context, ws []*World)) {
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		cfg.Options.Mode, cfg.Options.KeepMessages = Raise, true
		f(t, within(t, time.Minute), worlds(t, 3, cfg))
	})
}

// loseLast ends the last rank, and waits until the others have the view without it.
func loseLast(t *testing.T, ws []*World) {
	t.Helper()
	last := len(ws) - 1
	require.NoError(t, ws[last].Close())
	for _, w := range ws[:last] {
		require.Eventually(t, func() bool { return !w.IsActive(last) }, 30*time.Second, time.Millisecond)
	}
}

func receiveByte(ctx context.Context, t *testing.T, w *World, from int, tag uint32) byte {
	t.Helper()
	b := make([]byte, 1)
	require.NoError(t, w.Recv(ctx, U8(b), from, tag))
	return b[0]
}

func resumeAll(ctx context.Context, t *testing.T, ws []*World) {
	t.Helper()
	all(t, ws, func(w *World) error {
		_, _, err := w.Resume(ctx)
		return err
	})
}

func sendConfirmed(ctx context.Context, w *World, b []byte, to int) error {
	work, err := w.StartSendWith(U8(b), to, 0, MessageOptions{Confirm: true})
	if err == nil {
		_, err = work.Wait(ctx)
	}
	return err
}

func TestMessagesOutlastAThirdRank(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		early := make([]byte, 1)
		posted, err := ws[1].StartRecv(U8(early), 0, 9)
		require.NoError(t, err)
		var queued []*Work // send more than fits in the window
		for i := range 3 {
			w, err := ws[0].StartSend(U8(bytes.Repeat([]byte{byte(i)}, Window/2)), 1, 1)
			require.NoError(t, err)
			queued = append(queued, w)
		}
		loseLast(t, ws)
		require.NoError(t, func() error { _, _, err := ws[1].Resume(ctx); return err }())
		b := make([]byte, Window/2)
		for i := range queued {
			require.NoError(t, ws[1].Recv(ctx, U8(b), 0, 1))
			require.Equal(t, len(b), bytes.Count(b, []byte{byte(i)}))
		}
		resumeAll(ctx, t, ws[:1])
		require.NoError(t, ws[0].Send(ctx, U8([]byte{42}), 1, 9))
		for _, w := range append(queued, posted) {
			_, err := w.Wait(ctx)
			require.NoError(t, err)
		}
		require.EqualValues(t, 42, early[0])
	})
}

func TestBlockedReceiveReportsALossOnce(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		failed := make(chan error)
		go func() { failed <- ws[1].Recv(ctx, U8(make([]byte, 1)), 0, 0) }()
		stuck(t, ws[1].Group, 0)
		behind, err := ws[1].StartRecv(U8(make([]byte, 1)), 0, 0)
		require.NoError(t, err)
		loseLast(t, ws)
		var lost *RankLost
		require.ErrorAs(t, <-failed, &lost)
		require.Equal(t, []int{2}, lost.Lost)
		_, err = behind.Wait(ctx)
		require.ErrorAs(t, err, &lost, "it would take the message of the repeated receive")

		go func() { failed <- ws[1].Recv(ctx, U8(make([]byte, 1)), 0, 0) }()
		stuck(t, ws[1].Group, 0)
		require.NoError(t, ws[0].Send(ctx, U8([]byte{1}), 1, 0))
		require.NoError(t, <-failed)

		strict, err := ws[0].StartSendWith(U8([]byte{1}), 1, 0, MessageOptions{FailOnLoss: true})
		require.NoError(t, err)
		_, err = strict.Wait(ctx)
		require.ErrorAs(t, err, &lost)
		for _, w := range ws[:2] { // collectives still report the loss on all survivors
			_, err := w.Barrier(ctx)
			require.ErrorAs(t, err, &lost)
		}
	})
}

func TestDiscardMessages(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		require.NoError(t, sendConfirmed(ctx, ws[0], []byte{1}, 1))
		ws[1].DiscardMessages()
		require.EqualValues(t, 1, receiveByte(ctx, t, ws[1], 0, 0), "nothing is dropped without a loss")
		require.NoError(t, sendConfirmed(ctx, ws[0], []byte{2}, 1))
		posted, err := ws[1].StartRecv(U8(make([]byte, 1)), 0, 5)
		require.NoError(t, err)
		loseLast(t, ws)
		resumeAll(ctx, t, ws[1:2])
		ws[1].DiscardMessages()
		_, err = posted.Wait(ctx)
		require.ErrorAs(t, err, new(*RankLost))
		require.NoError(t, ws[0].Send(ctx, U8([]byte{3}), 1, 0)) // rank 0 has not been told of the loss yet
		resumeAll(ctx, t, ws[:1])
		require.NoError(t, ws[0].Send(ctx, U8([]byte{4}), 1, 0))
		require.EqualValues(t, 4, receiveByte(ctx, t, ws[1], 0, 0))
	})
}

func TestConfirmedSendOutlivesItsSender(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		sent := bytes.Repeat([]byte{7}, 12<<20)
		require.NoError(t, sendConfirmed(ctx, ws[2], nil, 0))
		require.NoError(t, sendConfirmed(ctx, ws[2], sent, 0))
		require.EqualValues(t, len(sent)+2*p2p.MessageCost, holds(t, ws[0].Group, 2))
		loseLast(t, ws)
		got := make([]byte, len(sent))
		require.NoError(t, ws[0].Recv(ctx, U8(nil), 2, 0))
		require.NoError(t, ws[0].Recv(ctx, U8(got), 2, 0))
		require.True(t, bytes.Equal(sent, got))
		require.ErrorAs(t, sendConfirmed(ctx, ws[0], sent, 2), new(*RankLost))
	})
}

func TestConfirmedSendFailsIfThePeerNeverReads(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		release, blocked := make(chan struct{}), make(chan struct{})
		defer close(release)
		ws[1].proc.agent.Do(func() { close(blocked); <-release })
		<-blocked
		w, err := ws[0].StartSendWith(U8([]byte{1}), 1, 0, MessageOptions{Confirm: true, Timeout: 50 * time.Millisecond})
		require.NoError(t, err)
		_, err = w.Wait(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "did not confirm")
	})
}

func TestReceiveOptions(t *testing.T) {
	keeping(t, func(t *testing.T, ctx context.Context, ws []*World) {
		opts := MessageOptions{Shorter: true, TimeoutFromWait: true, Timeout: 20 * time.Millisecond}
		for _, n := range []int{0, 3, 3 << 20} {
			for _, postedFirst := range []bool{true, false} {
				sent, got := bytes.Repeat([]byte{1}, n), make([]byte, n+100)
				if !postedFirst {
					require.NoError(t, sendConfirmed(ctx, ws[0], sent, 1))
				}
				w, err := ws[1].StartRecvWith(U8(got), 0, 0, opts)
				require.NoError(t, err)
				if postedFirst {
					time.Sleep(2 * opts.Timeout)
					require.NoError(t, sendConfirmed(ctx, ws[0], sent, 1))
				}
				_, err = w.Wait(ctx) // ctx has a deadline of its own
				require.NoError(t, err)
				require.Equal(t, n, w.Bytes())
				require.True(t, bytes.Equal(append(sent, make([]byte, 100)...), got))
			}
		}
		w, err := ws[1].StartRecvWith(U8(nil), 0, 0, opts)
		require.NoError(t, err)
		_, err = w.Wait(context.Background())
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}
