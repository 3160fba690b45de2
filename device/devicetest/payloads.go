package devicetest

import (
	"bytes"
	"math/rand/v2"

	"github.com/serry-project/serry/device"
)

func anySize(n uint64) int {
	if mix(n+1)%3 == 0 {
		return small(n)
	}
	return large(n)
}

// loans checks that the sender may overwrite a lent payload once the loan has ended or the peer has received it, even if the connection
// then breaks.
func loans(s *state) {
	s.streams(1, anySize)
	r := rand.New(rand.NewPCG(7, 8))
	out, in := s.a.out[0], s.b.in[0]
	var two [2]device.Loan
	var lent [][]byte // frame n belongs to loan n%2
	for round := range 12 {
		first := len(lent)
		two[0].More = round%4 < 2
		for range 1 + r.IntN(16) {
			out.buf, out.f.Loan = nil, &two[out.n%2]
			s.mustSend(s.a)
			lent = append(lent, out.buf)
		}
		for some := uint64(first + r.IntN(len(lent)-first)); in.n < some; {
			s.move("some of what was lent")
		}
		two[round%2].End()
		for n := first; n < len(lent); n++ {
			if n%2 == round%2 || uint64(n) < in.n {
				clear(lent[n])
			}
		}
		if s.Pair.Cut != nil && round%3 > 0 {
			s.Pair.Cut()
		}
		s.settle()
	}
}

// keep checks that a payload taken with Frame.Keep is not overwritten by later frames.
func keep(s *state) {
	s.streams(1, anySize)
	kept := map[uint64]*device.Buffer{}
	s.b.recv = func(f *device.Frame) {
		s.b.receive(f)
		if f.Seq%3 > 0 {
			kept[f.Seq] = f.Keep()
		}
	}
	for i := range 40 {
		s.mustSend(s.a)
		s.poll(s.b)
		if s.Pair.Cut != nil && i == 20 {
			s.Pair.Cut()
		}
	}
	s.settle()
	want := *s.b.in[0]
	for n, b := range kept {
		want.n = n
		if !bytes.Equal(b.Bytes, want.frame().Payload) {
			s.Errorf("the payload of frame %d has changed since it was kept", n)
		}
		b.Free()
	}
}
