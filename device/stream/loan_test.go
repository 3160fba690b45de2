package stream

import (
	"bytes"
	"crypto/rand"
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/base/wire"
)

func TestLargeFramesAreNotCopied(t *testing.T) {
	a, b := two(t, true)
	join(t, a, b)
	f, answer := data(0, wire.MaxPayload), data(0, 0)
	f.Loan = new(device.Loan)
	copies, came := 0, false
	keep := func(f *device.Frame) {
		kept := f.Keep()
		came = true
		if &kept.Bytes[0] != &f.Payload[0] {
			copies++
		}
		kept.Free()
	}
	end := func(*device.Frame) {
		f.Loan.End()
		for _, c := range a.q.chunks {
			if c.own != nil {
				copies++
			}
		}
	}
	const rounds = 20
	allocs := testing.AllocsPerRun(rounds-1, func() {
		came = false
		require.NoError(t, a.Send(f))
		if &a.q.chunks[0].tail[0][0] != &f.Payload[0] {
			copies++
		}
		for i := 0; !came && i < 1000; i++ {
			_, _ = a.Poll(end)
			_, _ = b.Poll(keep)
		}
		require.NoError(t, b.Send(answer))
		_, _ = a.Poll(end)
	})
	require.True(t, came)
	require.Zero(t, copies)
	require.EqualValues(t, rounds, b.q.seq, "answers acknowledge: nothing else has to")
	if !race.Enabled {
		require.Zero(t, allocs)
	}
}

// A payload in pieces arrives as one, also if its loan ends and its memory changes before the link has a connection.
func TestPayloadInPieces(t *testing.T) {
	for _, size := range []int{maxInline, wire.MaxPayload} {
		for _, connected := range []bool{true, false} {
			a, b := two(t, true)
			if connected {
				join(t, a, b)
			}
			f := data(0, size)
			want, memory := bytes.Clone(f.Payload), f.Payload
			f.Pieces, f.Payload, f.Loan = slices.Collect(slices.Chunk(memory, 1000)), nil, new(device.Loan)
			require.NoError(t, a.Send(f))
			f.Loan.End()
			clear(memory)
			if !connected {
				join(t, a, b)
			}
			var got []byte
			for i := 0; got == nil && i < 1000; i++ {
				_, _ = a.Poll(nil)
				_, _ = b.Poll(func(f *device.Frame) { got = bytes.Clone(f.Payload) })
			}
			require.True(t, bytes.Equal(want, got), "%d bytes, connected: %v", size, connected)
		}
	}
}

func TestCorkedFramesWaitForFlushOrAnotherFrame(t *testing.T) {
	for _, flush := range []bool{false, true} {
		a, b := two(t, true)
		join(t, a, b)
		a.o.Wake = func() { t.Error("the link asked for a Poll") }
		f, want := data(0, 10), 2
		f.Cork = new(device.Cork)
		require.NoError(t, errors.Join(a.Send(f), a.Send(f)))
		_, out := a.Bytes()
		require.Zero(t, out)
		if flush {
			f.Cork.Flush()
		} else {
			require.NoError(t, a.Send(data(1, 10)))
			want++
		}
		n, err := b.Poll(func(*device.Frame) {})
		require.NoError(t, err)
		require.Equal(t, want, n)
	}
}

// A message of three parts, of which the second is on its way when something happens.
func TestLanding(t *testing.T) {
	const part = 2 * maxInline
	for event, want := range map[string]int{"nothing": 2, "end": 0, "cut": 1, "damage": 1, "another message": 1} {
		t.Run(event, func(t *testing.T) {
			_, l := two(t, true)
			var far int
			connect := func() {
				_, gen := l.Reset()
				x, y := sockets(t)
				t.Cleanup(func() { unix.Close(y) })
				require.NoError(t, l.Attach(x, 0, gen))
				far = y
			}
			message, whole := make([]byte, 3*part), make([]byte, 3*part)
			_, _ = rand.Read(message)
			var landing device.Landing
			var got []byte
			landed, ended := 0, false
			feed := func(b []byte) {
				_, err := send(far, b)
				require.NoError(t, err)
				_, _ = l.Poll(func(f *device.Frame) {
					b := landing.Take(f)
					got = append(got, b...)
					if &b[0] == &whole[f.Offset] {
						landed++
					}
					if !ended {
						landing.Offer(f, whole)
					}
				})
			}
			frame := func(i uint64) []byte {
				h := wire.Header{Kind: wire.KindP2P, Length: part, Offset: i * part, Total: 3 * part, LinkSeq: i + 1}
				if event == "another message" && i > 0 {
					h.Tag = 1
				}
				b := append(make([]byte, wire.Size), message[h.Offset:][:part]...)
				h.Put(b, b[wire.Size:], true)
				return b
			}
			connect()
			feed(frame(0))
			feed(frame(1)[:part/2])
			rest := frame(1)[part/2:]
			switch event {
			case "end":
				landing.End()
				ended = true
				clear(whole)
			case "damage":
				rest[9]++
				feed(rest)
				require.ErrorContains(t, l.Down(), "checksum")
				fallthrough
			case "cut":
				connect()
				rest = frame(1)
			}
			feed(rest)
			feed(frame(2))
			require.True(t, bytes.Equal(message, got))
			require.Equal(t, want, landed)
			require.Equal(t, ended, bytes.Count(whole, []byte{0}) == len(whole), "written after End, or not at all")
		})
	}
}

// A frame whose receive is posted, and that is on its way when something happens.
func TestPostedReceive(t *testing.T) {
	const size, digest = 2 * maxInline, 77
	for event, lands := range map[string]bool{"nothing": true, "end": false, "withdrawn": false, "another digest": false, "another length": false} {
		t.Run(event, func(t *testing.T) {
			_, l := two(t, true)
			_, gen := l.Reset()
			near, far := sockets(t)
			t.Cleanup(func() { unix.Close(far) })
			require.NoError(t, l.Attach(near, 0, gen))
			var landing device.Landing
			var got []byte
			feed := func(b []byte) {
				_, err := send(far, b)
				require.NoError(t, err)
				_, err = l.Poll(func(f *device.Frame) {
					got = bytes.Clone(landing.Take(f))
					f.Landing = &landing
				})
				require.NoError(t, err)
			}
			frame := func(seq uint64, payload []byte) []byte {
				h := wire.Header{Kind: wire.KindStep, Length: uint32(len(payload)), Total: uint64(len(payload)), CallDigest: digest, LinkSeq: seq}
				b := append(make([]byte, wire.Size), payload...)
				h.Put(b, payload, true)
				return b
			}
			feed(frame(1, nil))
			payload, dst := make([]byte, size), make([]byte, size)
			_, _ = rand.Read(payload)
			switch event {
			case "another digest":
				landing.Post(digest+1, dst)
			case "another length":
				landing.Post(digest, dst[1:])
			default:
				landing.Post(digest, dst)
			}
			if event == "withdrawn" {
				landing.Withdraw(digest)
			}
			b := frame(2, payload)
			feed(b[:size/2])
			if event == "end" {
				landing.End()
				clear(dst)
			}
			feed(b[size/2:])
			require.True(t, bytes.Equal(payload, got))
			if !lands {
				clear(payload)
			}
			require.True(t, bytes.Equal(payload, dst))
		})
	}
}
