package main

import (
	"errors"
	"fmt"
	"os"
	"time"
)

// kill records the death of a worker by a signal, and how the survivors recovered. Durations are in milliseconds since the kill. If the
// demo did not send the signal, the time of the kill is unknown, and they count from when the death was first noticed.
type kill struct {
	Rank     int     `json:"rank"`
	Signal   string  `json:"signal"`
	Planned  bool    `json:"planned"` // the demo sent the signal
	Served   bool    `json:"served"`  // the process had completed a step; if not, no recovery is measured
	AtToken  int     `json:"at_token"`
	DetectMs float64 `json:"detect_ms"` // time until the first survivor installed a view without the rank
	ResumeMs float64 `json:"resume_ms"` // time until the last survivor completed a step without the rank
	Epoch    uint64  `json:"epoch"`     // the epoch of that step; 0 if there was none, because all prompts were answered
	Taken    int     `json:"requests_taken_over"`

	at, resumed time.Time
	lastEpoch   uint64 // the epoch of the killed process's last step
	down        []int  // the ranks that were not serving at the time of the kill, including this one
}

// rejoin records how long a replacement took to start serving.
type rejoin struct {
	Rank    int     `json:"rank"`
	JoinMs  float64 `json:"join_ms"`  // time from its call of Join, with its weights loaded, to its first completed step
	TotalMs float64 `json:"total_ms"` // time from the start of its process to that step
	PauseMs float64 `json:"pause_ms"` // the longest time without a token from any rank, while it joined
	Epoch   uint64  `json:"epoch"`

	at, joining time.Time
}

// runKills kills two ranks while they generate text, rank 0 last, and waits after each kill until the rank serves again. The cluster replaces
// them as it does a rank that is killed from outside.
func (c *cluster) runKills() error {
	w := c.w
	for _, act := range []struct {
		rank int
		at   float64 // the fraction of all tokens after which the rank is killed
	}{{c.o.ranks / 2, 0.2}, {0, 0.55}} {
		at := int(act.at * float64(w.total))
		var p *process
		err := c.until(fmt.Sprintf("all ranks to serve and %d %s to be generated before killing rank %d", at, w.unit, act.rank), func() bool {
			if len(w.down()) > 0 || w.tokens < at && !w.answered() {
				return false
			}
			p = w.procs[act.rank]
			p.kill = &kill{Rank: act.rank, Planned: true, AtToken: w.tokens, at: time.Now()}
			return true
		})
		if err != nil {
			return err
		}
		if err := c.pool.Kill(act.rank); err != nil && !errors.Is(err, os.ErrProcessDone) {
			return fmt.Errorf("killing rank %d: %w", act.rank, err)
		}
		w.say(bad, "kill -9 rank %d, after %d %s", act.rank, p.kill.AtToken, w.unit)
		err = c.until(fmt.Sprintf("rank %d to serve again", act.rank), func() bool {
			now := w.procs[act.rank]
			return now != p && now.serves()
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// replace starts a new process for a rank whose process has ended, and waits until it serves. k is nil if the old process did not die from
// a signal.
func (c *cluster) replace(rank int, k *kill) error {
	w := c.w
	if k != nil && k.Served {
		if err := c.until("the survivors to complete a step", func() bool { return k.measureRecovery(w) }); err != nil {
			return err
		}
		w.say(plain, "%s", k)
	}
	if k != nil && k.Planned { // let the survivors generate some text before the replacement starts
		alone := k.AtToken + w.total/20
		if err := c.until("output from the survivors", func() bool { return w.tokens >= alone || w.answered() }); err != nil {
			return err
		}
	}
	p, err := c.start(rank)
	if err != nil {
		return err
	}
	w.say(plain, "rank %d is started again", rank)
	j := rejoin{Rank: rank}
	err = c.until(fmt.Sprintf("the first step of rank %d", rank), func() bool {
		if p.serves() {
			j.Epoch, j.at, j.JoinMs, j.TotalMs = p.entered, p.served, ms(p.served.Sub(p.joining)), ms(p.served.Sub(p.started))
			j.joining = p.joining
			c.rejoins = append(c.rejoins, j)
		}
		return p.serves() || p.ended // onExit handles a replacement that exits before it serves
	})
	if err == nil && j.Epoch > 0 {
		w.say(good, "rank %d serves again, %.0f ms after its call of Join", rank, j.JoinMs)
	}
	return err
}

// measureRecovery fills in the recovery figures of a kill from the events received so far, and reports whether all survivors have resumed. The
// caller must hold the watcher's lock.
func (k *kill) measureRecovery(w *watcher) bool {
	var ok bool
	k.Epoch, k.resumed, ok = w.resumed(k.Rank, k.lastEpoch)
	noticed := w.noticed(k.Rank, k.lastEpoch)
	if !k.Served || !ok || noticed.IsZero() {
		k.Epoch = 0
		return false
	}
	if !k.Planned && noticed.Before(k.at) {
		k.at = noticed
	}
	k.DetectMs, k.ResumeMs, k.Taken = ms(noticed.Sub(k.at)), ms(k.resumed.Sub(k.at)), w.takenFrom(k.Rank, k.lastEpoch)
	return true
}

// String describes the recovery from the kill.
func (k *kill) String() string {
	switch {
	case !k.Served:
		return "before it served"
	case k.Epoch == 0:
		return "after all prompts were answered"
	}
	s := fmt.Sprintf("all survivors resumed in %.1f ms, %d requests taken over", k.ResumeMs, k.Taken)
	if k.Planned {
		s = fmt.Sprintf("new view in %.1f ms, %s", k.DetectMs, s)
	}
	return s
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
