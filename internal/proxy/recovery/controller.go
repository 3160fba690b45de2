// Package recovery decides which instructions to send to the ranks of a vLLM group that vLLM's fault tolerance has paused. A round is one
// instruction, as carried out by all the ranks.
//
// The instruction depends on the ranks of the paused group:
//
//   - Some have not noticed the fault after 1 s: pause, to those.
//   - All wait for an instruction: retry.
//   - One could not read its mask from its GPU after its fault, while another could: scale_down at once.
//   - One has failed two retries with an error of its own: scale_down. One retry is enough if it has no mask, or if half of
//     Controller.Timeout has passed.
//   - After each of three retries, the group has faulted again within a minute, and each time the same rank was masked by the others or
//     paused first: scale_down.
//   - The others are dead, because they refuse connections or their servers say so: scale_down at once.
//   - The others do not answer, or do not pause: scale_down after three quarters of Controller.Timeout.
//
// Any number of proxies may control one group, and they share no state. A rank's server carries out one instruction at a time, and shows
// its id. So a proxy proposes an instruction only to the lowest waiting rank, and every proxy forwards the instruction that this rank has
// accepted to the other ranks. If proxies disagree on the lowest rank, vLLM fails both rounds before it changes anything, because their ids
// differ.
//
// The package is pure: the caller reads the clock, queries the ranks, and sends the instructions.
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
	// resendTime is the least time between two proposals of one proxy. A rank shows an accepted proposal much sooner than that.
	resendTime = time.Second

	// The group's new store gets a port from this range, which lies below the ports that Linux and Kubernetes hand out. If the port is in
	// use, the proposal fails at once on the only rank that has received it, and the next proposal has another port.
	firstPort, ports = 20000, 9000
)

// Rank is a rank's latest status, and its host.
type Rank struct {
	Status
	Host string
}

// Step is an instruction and the ranks that must get it now.
type Step struct {
	Instruction
	To []int
}

// Controller drives the recovery of one group. Set the exported fields before the first call.
type Controller struct {
	Timeout time.Duration // how long a paused rank waits before it gives up
	Random  *rand.Rand

	removed  map[int]bool // ranks removed for good, which may still answer
	removing []int        // the ranks that the last round of this pause removes
	since    time.Time    // when the pause was first seen; zero if there is none
	waiting  map[int]wait // by rank
	proposed time.Time

	diagnosis diagnosis
}

// wait tracks how long a rank has waited for an instruction. The rank gives up after Controller.Timeout.
type wait struct {
	since      time.Time
	instructed bool // its status shows an instruction's id, which the next fault clears
}

// Removed reports whether the group has removed a rank.
func (c *Controller) Removed(rank int) bool { return c.removed[rank] }

// Restarted records that a rank has been restarted. A removed rank cannot rejoin, so its restart means that the whole group is new.
func (c *Controller) Restarted(rank int) {
	if c.removed[rank] {
		c.removed = nil
	}
}

// Active reports whether the group is paused, so that Next must be called again soon.
func (c *Controller) Active() bool { return !c.since.IsZero() }

// Next takes the state of each known rank, sorted by rank number. It returns the instruction to send now, or nil.
func (c *Controller) Next(now time.Time, ranks []Rank) *Step {
	for i := range ranks {
		if removed, ok := ranks[i].removed(); ok && ranks[i].State == Unhealthy {
			c.remove(removed)
		}
	}
	paused := func(r Rank) bool { return r.State.Paused() }
	staying := slices.DeleteFunc(slices.Clone(ranks), func(r Rank) bool { return c.removed[r.Rank] || slices.Contains(c.removing, r.Rank) })
	if !slices.ContainsFunc(staying, paused) && slices.ContainsFunc(staying, func(r Rank) bool { return r.State == Healthy }) {
		c.remove(c.removing)
	}
	members := slices.DeleteFunc(slices.Clone(ranks), func(r Rank) bool { return c.removed[r.Rank] })
	waited := c.longestWait(now, members)
	if !slices.ContainsFunc(members, paused) {
		if c.Active() {
			c.diagnosis.end(now, len(c.removing) == 0)
		}
		c.since, c.removing = time.Time{}, nil
		return nil
	}
	if c.since.IsZero() {
		c.since = now
	}
	c.diagnosis.observe(now, members, c.size(members))
	if step, running := c.passOn(members); running {
		return step
	}
	question := Instruction{Kind: ScaleDown, Nonce: c.nonce()}
	if step := stepTo(question, members, func(r Rank) bool { return r.State == Unhealthy && !answered(r) }); step != nil {
		return step
	}
	if now.Sub(c.proposed) < resendTime {
		return nil
	}
	broken := c.diagnosis.broken(members, waited >= c.Timeout/2)
	for i := range members {
		if slices.Contains(broken, members[i].Rank) {
			members[i].State = Dead
		}
	}
	step := c.propose(members, now.Sub(c.since) >= settleTime, waited >= c.Timeout-c.Timeout/4) // leave a quarter for the round itself
	if step != nil {
		c.proposed = now
	}
	return step
}

func (c *Controller) nonce() string { return strconv.FormatUint(c.Random.Uint64(), 36) }

// longestWait updates c.waiting, and returns the longest time that any rank has waited. A rank's wait also restarts when its last
// instruction's id disappears, because one fault can follow another so closely that no rank is seen healthy in between.
func (c *Controller) longestWait(now time.Time, members []Rank) (longest time.Duration) {
	waiting := map[int]wait{}
	for _, r := range members {
		w, known := c.waiting[r.Rank]
		if r.State != Unhealthy {
			if known && r.State == Silent { // keep the wait of a rank that may only be slow to answer
				waiting[r.Rank] = w
			}
			continue
		}
		if !known || w.instructed && r.Round == "" {
			w.since = now
		}
		waiting[r.Rank], longest = wait{w.since, r.Round != ""}, max(longest, now.Sub(w.since))
	}
	c.waiting = waiting
	return longest
}

func (c *Controller) remove(ranks []int) {
	for _, rank := range ranks {
		if c.removed == nil {
			c.removed = map[int]bool{}
		}
		c.removed[rank] = true
	}
}

// passOn returns the step that forwards the running round's instruction to the ranks that lack it. running is false if no round runs.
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

// propose returns the next step while no round runs. settled is true once the ranks have had time to notice the fault, and late is true if
// the rank that has waited longest will soon give up.
func (c *Controller) propose(members []Rank, settled, late bool) *Step {
	leader := slices.IndexFunc(members, func(r Rank) bool { return r.State == Unhealthy })
	lost, unsure := c.missing(members)
	if leader < 0 || len(unsure) > 0 && !late {
		return stepTo(Instruction{Kind: Pause, Nonce: c.nonce()}, members, func(r Rank) bool { return settled && r.State == Healthy })
	}
	step := &Step{Instruction{Kind: Retry, Nonce: c.nonce()}, []int{members[leader].Rank}}
	if removed := slices.Concat(lost, unsure); len(removed) > 0 {
		for rank := range c.removed {
			removed = append(removed, rank)
		}
		slices.Sort(removed)
		step.Kind, step.Removed, step.StoreHost, step.StorePort = ScaleDown, removed, members[leader].Host, firstPort+c.Random.IntN(ports)
	}
	return step
}

// answered reports whether a rank needs no further question (see Instruction.IsQuestion): it has refused one, or has failed a later round.
func answered(r Rank) bool { return strings.HasPrefix(r.Round, "serry/") && r.Error != "" }

// size returns the number of ranks with which the group began.
func (c *Controller) size(members []Rank) int {
	size, mask := members[len(members)-1].Rank+1, 0
	for rank := range c.removed {
		size = max(size, rank+1)
	}
	for _, r := range members {
		mask = max(mask, r.Mask)
	}
	for size < mask && mask%size != 0 { // the highest ranks may have died before this proxy saw them
		size++
	}
	return size
}

// missing returns the ranks that do not wait for an instruction: lost are known to be dead, and unsure are the rest.
func (c *Controller) missing(members []Rank) (lost, unsure []int) {
	states := map[int]State{}
	for _, r := range members {
		states[r.Rank] = r.State
	}
	for rank := range c.size(members) {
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

// stepTo returns a step that sends i to the chosen members, or nil if none is chosen.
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
