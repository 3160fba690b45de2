// Package recovery decides what to tell the ranks of a vLLM group that its own fault tolerance has paused.
//
// Any number of proxies may control one group, and they share no state. A rank's server carries out one instruction at a time, and
// shows its id. So a proxy proposes an instruction only to the lowest waiting rank, and every proxy passes on the one that this rank has
// taken. If proxies disagree on the lowest rank, vLLM fails both rounds before it changes anything, because their ids differ.
//
// The package is pure: the caller reads the clock, asks the ranks, and sends the instructions.
package recovery

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// settleTime is how long ranks get to notice a fault themselves. Idle ones never do, and are then told to pause.
	settleTime = time.Second
	// resendTime spaces the proposals of one proxy. A rank shows that it has taken one well within it.
	resendTime = time.Second

	// A new store gets a port from this range, which lies below the ports that Linux and Kubernetes hand out. If the port is in use,
	// the proposal fails at once on the one rank that has it, and the next has another.
	firstPort, ports = 20000, 9000
)

// Rank is the latest knowledge of a rank.
type Rank struct {
	Status
	Host string
}

// Step is an instruction and the ranks that must get it now.
type Step struct {
	Instruction
	To []int
}

// Controller follows one group. Set the exported fields before the first call.
type Controller struct {
	Timeout time.Duration // after which a paused rank gives up
	Random  *rand.Rand

	removed  map[int]bool // for good; such a rank may still answer
	removing []int        // by the last round of this pause
	since    time.Time    // when the pause was first seen; zero if there is none
	asked    bool         // the ranks have said in this pause which ones are removed
	proposed time.Time
}

// Removed reports whether the group has removed a rank.
func (c *Controller) Removed(rank int) bool { return c.removed[rank] }

// Restarted records that a rank has been started again. A removed one cannot rejoin, so then the whole group is new.
func (c *Controller) Restarted(rank int) {
	if c.removed[rank] {
		c.removed = nil
	}
}

// Active reports whether the group is paused, so that Next must be called again soon.
func (c *Controller) Active() bool { return !c.since.IsZero() }

// Next takes the state of each known rank, in the order of their numbers. It returns what to send, or nil.
func (c *Controller) Next(now time.Time, ranks []Rank) *Step {
	for i := range ranks {
		if removed, ok := ranks[i].removed(); ok && ranks[i].State == Unhealthy {
			c.remove(removed)
		}
	}
	members := slices.DeleteFunc(slices.Clone(ranks), func(r Rank) bool { return c.removed[r.Rank] })
	if !slices.ContainsFunc(members, func(r Rank) bool { return r.State.Paused() }) {
		if slices.ContainsFunc(members, func(r Rank) bool { return r.State == Healthy && !slices.Contains(c.removing, r.Rank) }) {
			c.remove(c.removing)
		}
		c.since, c.removing, c.asked = time.Time{}, nil, false
		return nil
	}
	if c.since.IsZero() {
		c.since = now
	}
	if step, running := c.passOn(members); running || now.Sub(c.proposed) < resendTime && c.asked {
		return step
	}
	return c.propose(now, members)
}

func (c *Controller) remove(ranks []int) {
	for _, rank := range ranks {
		if c.removed == nil {
			c.removed = map[int]bool{}
		}
		c.removed[rank] = true
	}
}

// passOn returns the step that brings the running round to the ranks that lack it. running is false if there is no round.
func (c *Controller) passOn(members []Rank) (step *Step, running bool) {
	first := slices.IndexFunc(members, func(r Rank) bool { return r.State == Unhealthy && r.Recovering })
	if first < 0 {
		return nil, false
	}
	round, ours := parseID(members[first].Round)
	if !ours || round.IsQuestion() {
		return nil, true
	}
	c.removing = round.Removed
	return stepTo(round, members, func(r Rank) bool {
		return r.State == Unhealthy && !r.Recovering && r.Round != members[first].Round && !slices.Contains(round.Removed, r.Rank)
	}), true
}

// propose returns the next step while no round runs.
func (c *Controller) propose(now time.Time, members []Rank) *Step {
	waited, nonce := now.Sub(c.since), strconv.FormatUint(c.Random.Uint64(), 36)
	late := waited >= c.Timeout-c.Timeout/4 // the round itself needs time: vLLM reads the lost experts from the disk
	if !c.asked {
		if step := stepTo(Instruction{Kind: ScaleDown, Nonce: nonce}, members, func(r Rank) bool { return r.State == Unhealthy && !answered(r) }); step != nil {
			return step
		}
	}
	leader := slices.IndexFunc(members, func(r Rank) bool { return r.State == Unhealthy })
	lost, unsure := c.missing(members)
	if leader < 0 || len(unsure) > 0 && !late {
		if waited < settleTime || now.Sub(c.proposed) < resendTime {
			return nil
		}
		c.proposed = now
		return stepTo(Instruction{Kind: Pause, Nonce: nonce}, members, func(r Rank) bool { return r.State == Healthy })
	}
	c.asked, c.proposed = true, now
	step := &Step{Instruction{Kind: Retry, Nonce: nonce}, []int{members[leader].Rank}}
	if removed := slices.Concat(lost, unsure); len(removed) > 0 {
		for rank := range c.removed {
			removed = append(removed, rank)
		}
		slices.Sort(removed)
		step.Kind, step.Removed, step.StoreHost, step.StorePort = ScaleDown, removed, members[leader].Host, firstPort+c.Random.IntN(ports)
	}
	return step
}

// answered reports whether a rank has refused a question, or has had a round that followed one.
func answered(r Rank) bool { return strings.HasPrefix(r.Round, "serry/") && r.Error != "" }

// missing returns the ranks that are known to be dead, and the others that do not wait for an instruction.
func (c *Controller) missing(members []Rank) (lost, unsure []int) {
	size, mask := members[len(members)-1].Rank+1, 0
	for rank := range c.removed {
		size = max(size, rank+1)
	}
	states := map[int]State{}
	for _, r := range members {
		states[r.Rank], mask = r.State, max(mask, r.Mask)
	}
	for size < mask && mask%size != 0 { // the highest ranks have died before this proxy saw them
		size++
	}
	for rank := range size {
		switch state := states[rank]; {
		case c.removed[rank] || state == Unhealthy:
		case state == Dead:
			lost = append(lost, rank)
		default:
			unsure = append(unsure, rank)
		}
	}
	return lost, unsure
}

// stepTo returns nil if no rank is chosen.
func stepTo(i Instruction, members []Rank, chosen func(Rank) bool) *Step {
	step := &Step{Instruction: i}
	for _, r := range members {
		if chosen(r) {
			step.To = append(step.To, r.Rank)
		}
	}
	if step.To == nil {
		return nil
	}
	return step
}
