package relay

import (
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/slots"
)

// Crossing describes the rows that one source sends to one host.
type Crossing struct {
	Relayed bool
	Direct  int // the rows that cross without a relay: one for each token and rank
	Rows    int // if Relayed: the rows that cross, one for each token
	Tokens  Set // if Relayed: those tokens
}

// Costs tells whether relays are worth their extra hop.
type Costs interface {
	// Pays reports whether it is faster to send so many rows through relays than so many directly.
	Pays(direct, relayed int) bool
}

// Crossings holds one source's decisions for one batch. It can be used again, and then allocates nothing.
type Crossings struct {
	hosts  *Hosts
	byHost []Crossing
	sets   []byte
}

// Reset forgets the decisions, so that all rows go directly.
func (c *Crossings) Reset() { c.hosts = nil }

// Decide chooses the hosts that a source reaches through relays. A host qualifies if all of its ranks are able to relay, and a relay saves
// at least one row. The extra hop is paid once for all hosts, so either all that qualify are chosen or none.
func (c *Crossings) Decide(h *Hosts, source int, p *route.Plan, able *slots.Set, costs Costs) {
	c.hosts, c.byHost = h, slices.Grow(c.byHost[:0], h.Count())[:h.Count()]
	direct := 0
	for host := range c.byHost {
		x := Crossing{Relayed: host != h.Of(source) && len(h.Members(host)) > 1}
		for _, rank := range h.Members(host) {
			x.Direct += p.TokenCount(rank)
			x.Relayed = x.Relayed && able.Has(rank)
		}
		if x.Relayed {
			direct += x.Direct
		}
		c.byHost[host] = x
	}
	if direct > 0 && costs.Pays(direct, 0) && costs.Pays(c.listTokens(p)) { // the first test spares a small step the listing
		return
	}
	for host := range c.byHost {
		c.byHost[host].Relayed = false
	}
}

// listTokens finds the tokens for each host that may be relayed, and drops the hosts for which that saves nothing. It returns the rows that
// cross to the remaining ones in both ways.
func (c *Crossings) listTokens(p *route.Plan) (direct, relayed int) {
	size := SetBytes(p.Tokens)
	c.sets = slices.Grow(c.sets[:0], size*len(c.byHost))[:size*len(c.byHost)]
	clear(c.sets)
	for host := range c.byHost {
		x := &c.byHost[host]
		if !x.Relayed {
			continue
		}
		x.Tokens = c.sets[host*size:][:size]
		for _, rank := range c.hosts.Members(host) {
			for _, entry := range p.Rows(rank) {
				x.Tokens.Add(int(entry) / p.TopK)
			}
		}
		x.Rows = x.Tokens.Len()
		x.Relayed = x.Rows < x.Direct
		if x.Relayed {
			direct += x.Direct
			relayed += x.Rows
		}
	}
	return direct, relayed
}

// To returns the crossing to an active rank's host if it is relayed, and otherwise nil.
func (c *Crossings) To(rank int) *Crossing {
	if c.hosts == nil || !c.byHost[c.hosts.Of(rank)].Relayed {
		return nil
	}
	return &c.byHost[c.hosts.Of(rank)]
}

// MostOwnSums bounds the number of host sums that the source must compute itself. Each takes at least two rows of a host without a relay.
func (c *Crossings) MostOwnSums(tokens int) (n int) {
	for _, x := range c.byHost {
		if !x.Relayed {
			n += min(tokens, x.Direct/2)
		}
	}
	return n
}
