package policy

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

func inLockstep(routing Routing, role Role) (s *Scheduler, ranks []*Instance) {
	cfg := Defaults()
	cfg.Routing = routing
	s = New(cfg)
	if role == Decode {
		s.Add("prefiller", Prefill).Ready = true
	}
	for _, name := range []string{"a", "b", "c"} {
		in := s.Add(name, role)
		in.Ready, in.Lockstep = true, "ranks"
		ranks = append(ranks, in)
	}
	return s, ranks
}

func TestLockstepRanksGetEquallyManyRequests(t *testing.T) {
	for _, routing := range []Routing{Conductor, Paper, Local, LeastLoad} {
		for _, role := range []Role{Plain, Decode} {
			s, ranks := inLockstep(routing, role)
			random := rand.New(rand.NewPCG(1, 2))
			var tickets []*Ticket
			for i := range 200 {
				now, fewest := float64(i)/100, min(ranks[0].assigned(), ranks[1].assigned(), ranks[2].assigned())
				_, ticket := s.Route(now, &Request{Tokens: 1 << random.IntN(12), MaxOutput: 1 + random.IntN(200)})
				require.Equal(t, fewest+1, ticket.Decoder.assigned(), "%s, %s, request %d", routing, role, i)
				tickets = append(tickets, ticket)
				s.Finish(now, tickets[random.IntN(len(tickets))], 0)
			}
		}
	}
}

func TestOnlyALongPrefixKeepsARequestOnAFullerRank(t *testing.T) {
	for blocks, stays := range map[int]bool{2: false, 200: true} {
		s, _ := inLockstep(Conductor, Plain)
		r := &Request{Tokens: 16*blocks + 1, MaxOutput: 100}
		for i := range blocks {
			r.Prompt.Keys = append(r.Prompt.Keys, prefix.Key(i+1))
		}
		_, first := s.Route(0, r)
		s.Prefilled(1, first, false)
		s.Decoding(1, first)
		_, second := s.Route(1, r)
		require.Equal(t, stays, second.Decoder == first.Decoder, "%d blocks", blocks)
	}
}
