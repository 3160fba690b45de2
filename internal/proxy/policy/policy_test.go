package policy

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/serry-project/serry/internal/proxy/cost"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// cluster returns a scheduler with blocks of 1000 tokens, and instances named p0, p1, ... and d0, d1, ...
func cluster(prefillers, decoders int, change func(*Config)) *Scheduler {
	cfg := Defaults()
	cfg.Block = 1000
	if change != nil {
		change(&cfg)
	}
	s := New(cfg)
	for i := range prefillers {
		s.Add(fmt.Sprint("p", i), Prefill).Ready = true
	}
	for i := range decoders {
		s.Add(fmt.Sprint("d", i), Decode).Ready = true
	}
	return s
}

// prompt returns the first blocks of a document, and one more token.
func prompt(document, blocks int) *Request {
	r := &Request{Tokens: 1000*blocks + 1}
	for i := range blocks {
		r.Prompt.Keys = append(r.Prompt.Keys, prefix.Key(document<<20+i))
	}
	return r
}

func serve(t *testing.T, s *Scheduler, now float64, r *Request) Decision {
	d, ticket := s.Route(now, r)
	require.NotNil(t, ticket, d.Refusal)
	s.Prefilled(now, ticket, false)
	s.Finish(now, ticket, 0)
	return d
}

// occupy queues a long prompt on the first prefiller that is not avoided.
func occupy(s *Scheduler, name string) {
	r := prompt(99, 100)
	for _, in := range s.prefillers {
		if in.Name != name {
			r.Exclude = append(r.Exclude, in)
		}
	}
	s.Route(0, r)
}

func TestPrefixGoesToItsHolderUntilThatIsBusy(t *testing.T) {
	s := cluster(4, 1, nil)
	holder := serve(t, s, 0, prompt(1, 20)).Prefill.Instance
	for range 5 {
		p := serve(t, s, 0, prompt(1, 20)).Prefill
		require.Equal(t, holder, p.Instance)
		require.Equal(t, 20000, p.Cached)
	}
	occupy(s, holder)
	p := serve(t, s, 0, prompt(1, 20)).Prefill
	require.NotEqual(t, holder, p.Instance)
	require.Zero(t, p.Cached+p.Fetched, "without a store nothing is fetched")
}

func TestSlowCacheHitsDoNotRepelAPrefix(t *testing.T) {
	s, now := cluster(3, 1, func(c *Config) { c.MaxError = 1 }), 0.0
	holders := map[int]string{}
	for i := range 12 {
		d, ticket := s.Route(now, prompt(i%6, 1))
		now += 1e-4
		if i < 6 {
			holders[i] = d.Prefill.Instance
		} else {
			now += 1e-3 // the host was busy
		}
		require.Equal(t, holders[i%6], d.Prefill.Instance, i)
		s.Prefilled(now, ticket, true)
		s.Finish(now, ticket, 0)
	}
}

func TestHotPrefixIsReplicatedWithinTheBudget(t *testing.T) {
	s := cluster(4, 1, func(c *Config) { c.Fetch, c.Budget = true, 30000/budgetBurst })
	holder := serve(t, s, 0, prompt(1, 20)).Prefill.Instance
	occupy(s, holder)
	replica := serve(t, s, 0, prompt(1, 20)).Prefill
	require.Equal(t, []any{20000, holder}, []any{replica.Fetched, replica.From})
	require.InDelta(t, 20000*cost.FetchPerToken, replica.Transfer, 1e-9)
	require.InDelta(t, replica.Queue+replica.Transfer+replica.Compute+replica.Handover, replica.TTFT, 1e-9)
	again := serve(t, s, 0, prompt(1, 20)).Prefill
	require.Equal(t, []any{replica.Instance, 20000, 0}, []any{again.Instance, again.Cached, again.Fetched})

	occupy(s, replica.Instance)
	d, ticket := s.Route(0, prompt(1, 20))
	require.Zero(t, d.Prefill.Fetched, "the budget is spent")
	s.Finish(0, ticket, 0)
	require.Equal(t, 20000, serve(t, s, 2, prompt(1, 20)).Prefill.Fetched, "and has grown again")
}

func TestSlowFetchLosesToComputing(t *testing.T) {
	s := cluster(2, 1, func(c *Config) { c.Fetch = true })
	holder := serve(t, s, 0, prompt(1, 20)).Prefill
	occupy(s, holder.Instance)
	holder.instance.sendingUntil = 10
	require.Zero(t, serve(t, s, 0, prompt(1, 20)).Prefill.Fetched)
}

func TestStoreOutlivesItsWriter(t *testing.T) {
	s := cluster(2, 1, func(c *Config) { c.Fetch, c.StoreTokens = true, 1e6 })
	s.Remove(serve(t, s, 0, prompt(1, 20)).Prefill.instance)
	p := serve(t, s, 0, prompt(1, 20)).Prefill
	require.Equal(t, []any{20000, "store"}, []any{p.Fetched, p.From})
}

func TestDecoderIsChosenByPredictedTBT(t *testing.T) {
	s := cluster(1, 2, nil)
	long, ticket := s.Route(0, prompt(1, 200))
	s.Prefilled(0, ticket, false)
	s.Decoding(0, ticket)
	for i := range 4 {
		d, _ := s.Route(0, prompt(2+i, 1))
		require.NotEqual(t, long.Decode.Instance, d.Decode.Instance, "four short contexts are faster than one long one")
	}
}

func TestRetryAfterIsHonest(t *testing.T) {
	s := cluster(1, 1, func(c *Config) { c.TTFT = 10 })
	occupy(s, "p0") // misses the objective, but is admitted to an idle instance
	d, ticket := s.Route(0, prompt(1, 8))
	require.Nil(t, ticket)
	require.Equal(t, MissesTTFT, d.Refusal)
	_, ticket = s.Route(d.RetryAfter-0.01, prompt(1, 8))
	require.Nil(t, ticket)
	_, ticket = s.Route(d.RetryAfter+0.01, prompt(1, 8))
	require.NotNil(t, ticket)
}

func TestRejections(t *testing.T) {
	for rejection, want := range map[Rejection][3]Refusal{
		Never: {}, Late: {2: MissesTBT}, Early: {MissesTBT, MissesTBT, ""}, Predictive: {MissesTBT, "", ""},
	} {
		s := cluster(2, 1, func(c *Config) { c.Rejection, c.TBT = rejection, 0.030 })
		running := prompt(1, 120) // fills the decoder for 3 s
		running.MaxOutput = 100
		_, ticket := s.Route(0, running)
		s.Prefilled(0, ticket, false)
		s.Decoding(0, ticket)

		var got [3]Refusal
		short, ticket := s.Route(0, prompt(2, 1))
		long, _ := s.Route(0, prompt(3, 60)) // its prefill outlasts the running request
		got[0], got[1] = short.Refusal, long.Refusal
		if ticket != nil {
			got[2], short.RetryAfter = s.Prefilled(0.2, ticket, false)
		}
		require.Equal(t, want, got, rejection)
		if rejection != Never {
			require.InDelta(t, 3, short.RetryAfter, 0.3, rejection)
		}
	}
}

func TestFallbackToLeastLoad(t *testing.T) {
	s := cluster(2, 1, func(c *Config) { c.TTFT = 1 })
	now, fellBack := 0.0, false
	run := func(i int, seconds float64) {
		d, ticket := s.Route(now, prompt(i, 1))
		now, fellBack = now+seconds, d.Fallback
		s.Prefilled(now, ticket, true)
		s.Finish(now, ticket, 0)
	}
	for i := range 60 {
		run(i, []float64{0.01, 0.01, 20, 20}[i%4])
	}
	require.True(t, fellBack)
	first, a := s.Route(now, prompt(100, 50))
	second, b := s.Route(now, prompt(100, 50))
	third, c := s.Route(now, prompt(100, 50))
	require.NotEqual(t, first.Prefill.Instance, second.Prefill.Instance, "the prefix does not count")
	require.Empty(t, third.Refusal, "nor does a prediction")
	for _, ticket := range []*Ticket{a, b, c} {
		s.Finish(now, ticket, 0)
	}
	for i := range 300 {
		run(200+i, 0.5)
	}
	require.False(t, fellBack)
}

func TestSlowInstanceIsAvoidedAndTriedAgain(t *testing.T) {
	s, now, used := cluster(2, 1, nil), 0.0, [3]int{}
	for i := range 300 {
		d, ticket := s.Route(now, prompt(i, 1))
		now += 0.3
		if d.Prefill.Instance == "p0" {
			now += 0.3
			used[i/100]++
		}
		s.Prefilled(now, ticket, true)
		s.Finish(now, ticket, 0)
	}
	require.Less(t, used[0], 25)
	require.Zero(t, used[1])
	require.Positive(t, used[2], "its model has expired")
	require.Equal(t, *s.prefill, s.Add("new", Prefill).PrefillModel.Model)
}

func TestDoubtfulInstancesComeLast(t *testing.T) {
	s := cluster(3, 1, nil)
	r := prompt(1, 0)
	r.Doubts, s.prefillers[1].Suspect = map[*Instance]Doubt{s.prefillers[0]: {Level: 1}}, true
	for i := 2; i >= 0; i-- {
		require.Equal(t, s.prefillers[i].Name, serve(t, s, 0, r).Prefill.Instance)
		s.prefillers[i].Ready = false
	}
	d, _ := s.Route(0, r)
	require.Equal(t, NoInstance, d.Refusal)
	require.False(t, s.Ready())
}

// Whatever happens to requests, nothing of them is left when they have finished.
func TestTicketsLeaveNothing(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := cluster(3, 2, func(c *Config) {
			c.Routing, c.Rejection = rapid.SampledFrom(Routings).Draw(t, "routing"), rapid.SampledFrom(Rejections).Draw(t, "rejection")
			c.Fetch, c.TTFT, c.TBT = true, 5, 0.028
		})
		var tickets []*Ticket
		now := 0.0
		for _, n := range rapid.SliceOfN(rapid.IntRange(0, 1000), 0, 200).Draw(t, "steps") {
			now += float64(n%7) / 10
			if n%5 < 2 || len(tickets) == 0 {
				r := prompt(n%3, n%40)
				r.DecodeOnly = n%11 == 0
				d, ticket := s.Route(now, r)
				require.GreaterOrEqual(t, min(d.RetryAfter, d.Prefill.Queue), -1e-9)
				if ticket != nil {
					tickets = append(tickets, ticket)
				}
				continue
			}
			switch ticket := tickets[n/5%len(tickets)]; n % 5 {
			case 2:
				s.Prefilled(now, ticket, true)
			case 3:
				s.Decoding(now, ticket)
			default:
				s.Finish(now, ticket, n)
			}
		}
		for _, ticket := range tickets {
			s.Finish(now, ticket, 0)
		}
		for _, in := range append(s.prefillers, s.decoders...) {
			require.Equal(t, [5]int{}, [5]int{in.Queued(), in.queue.tokens, in.Decoding(), in.batch.tokens, len(in.batch.stays)})
		}
	})
}

func TestUnfit(t *testing.T) {
	offer := func(role Role, model string, adapters ...string) *Offer {
		return &Offer{Role: role, Models: []string{model}, Adapters: adapters}
	}
	pairs := []*Offer{offer(Prefill, "a"), offer(Decode, "a", "sql"), offer(Prefill, "b"), offer(Decode, "b"), offer(Decode, "c")}
	require.Equal(t, []int{2, 3, 4}, Unfit(pairs, "a"))
	require.Equal(t, []int{2, 3, 4}, Unfit(pairs, "sql"))
	require.Equal(t, []int{0, 1, 2, 3}, Unfit(pairs, "c"), "no prefiller has that model")
	require.Equal(t, []int{2, 3}, Unfit(pairs, "unlisted"))
	require.Empty(t, Unfit([]*Offer{offer(Prefill, "/models/a"), offer(Decode, "a")}, "a"))
	require.Empty(t, Unfit([]*Offer{offer(Plain, "a"), offer(Plain, "b")}, "unlisted"))
	require.Equal(t, []int{1}, Unfit([]*Offer{offer(Plain, "a"), offer(Plain, "b"), {Role: Plain}}, "a"), "an unknown list may have the model")
}

func TestOthersCountTowardsObjectives(t *testing.T) {
	for role, want := range map[Role]Refusal{Prefill: MissesTTFT, Decode: MissesTBT} {
		cfg := Defaults()
		cfg.TTFT, cfg.TBT = 30, 0.05
		s := New(cfg)
		instances := map[Role]*Instance{Prefill: s.Add("p", Prefill), Decode: s.Add("d", Decode)}
		instances[Prefill].Ready, instances[Decode].Ready = true, true
		refusal := func(reported, own int) Refusal {
			s.Report(0, instances[role], 1, reported-1, own)
			d, ticket := s.Route(0, &Request{Tokens: 10_000})
			if ticket != nil {
				s.Finish(0, ticket, 0)
			}
			require.Equal(t, ticket == nil, d.RetryAfter > 0)
			return d.Refusal
		}
		require.Equal(t, []Refusal{"", want, ""}, []Refusal{refusal(1, 1), refusal(500, 0), refusal(500, 500)})
	}
}
