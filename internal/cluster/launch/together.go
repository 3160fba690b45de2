package launch

// This file starts and restarts all ranks together, for Config.RestartAll. rounds.go has the protocol between the launchers.

import (
	"context"
	"fmt"
	"syscall"
	"time"
)

const (
	gatherTime = 10 * time.Minute // the wait for all nodes to be ready, as in torchrun; no limit with unlimited restarts
	gatherPoll = 100 * time.Millisecond
	gatherWarn = 10 * time.Second
	callPoll   = 500 * time.Millisecond // how often to check whether another node has asked for a restart
)

// round is the state of this node's ranks in the current round. Its fields are guarded by Launcher.mu.
type round struct {
	restarts int           // how often the job was restarted before this round
	ending   bool          // the ranks have been told to stop
	failed   *rank         // the first rank that failed before they were told to stop
	changed  chan struct{} // holds a token after a rank has ended
}

// startRounds runs the rounds in a goroutine, which counts as an active rank so that Wait waits for it.
func (l *Launcher) startRounds() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.active++
	l.round.changed = make(chan struct{}, 1)
	l.tasks.Go(func() {
		err := l.runRounds()
		l.mu.Lock()
		defer l.mu.Unlock()
		l.broken = err
		l.lessActive()
	})
}

// runRounds returns when the job has finished or failed, or the launcher stops. Ranks may still be running then.
func (l *Launcher) runRounds() error {
	peers := newRounds(l.store, l.server, &l.cfg)
	var spent budget
	for {
		var err error
		spent.used, err = l.gather(peers, spent.used)
		if err != nil || l.life.Err() != nil {
			return err
		}
		began := time.Now()
		if err := l.beginRound(spent.used); err != nil {
			l.call(peers, callRestart)
			l.stop(syscall.SIGKILL, "not all ranks could be started", false)
			return err
		}
		failed, succeeded := l.awaitRound(peers)
		if l.life.Err() != nil {
			return nil
		}
		proposal := callRestart
		if succeeded {
			proposal = callFinished
		}
		decision := l.call(peers, proposal)
		if succeeded && decision == callFinished {
			return nil
		}
		cause := l.endRound(failed)
		if l.life.Err() != nil {
			return nil
		}
		if decision == callFinished || !spent.allows(cause.verdict, &l.cfg) {
			l.giveUp(cause, decision)
			return nil
		}
		delay, _ := spent.spend(cause.verdict, time.Since(began), &l.cfg)
		l.events.emit(Event{Kind: Restarting, Rank: -1, Restarts: spent.used, Used: spent.used, Code: cause.Code, Signal: cause.Signal, Delay: delay})
		sleep(l.life, delay)
	}
}

// gather waits until all nodes are ready for the next round, and returns their count of restarts. It returns no error if the
// launcher stops.
func (l *Launcher) gather(peers *rounds, used int) (int, error) {
	began := time.Now()
	for warned := began; l.life.Err() == nil; sleep(l.life, gatherPoll) {
		peers.use(l.checkStore())
		ctx, cancel := context.WithTimeout(l.life, gatherWarn)
		agreed, entered, err := peers.tryEnter(ctx, used)
		cancel()
		if entered {
			return agreed, nil
		}
		if time.Since(warned) < gatherWarn {
			continue
		}
		if err == nil {
			err = l.whoIsMissing(peers)
		}
		if time.Since(began) > gatherTime && l.cfg.MaxRestarts != Unlimited {
			return used, fmt.Errorf("cannot start the ranks after waiting for %v: %w", gatherTime, err)
		}
		warned = time.Now()
		l.cfg.Log.Warn("waiting for all nodes before starting the ranks", "after", time.Since(began).Round(time.Second), "err", err)
	}
	return used, nil
}

// whoIsMissing explains why the next round has not opened.
func (l *Launcher) whoIsMissing(peers *rounds) error {
	ctx, cancel := context.WithTimeout(l.life, storeTime)
	defer cancel()
	missing, err := peers.missing(ctx)
	if err != nil {
		return err
	}
	if len(missing) == 0 {
		missing = []int{0} // node 0 has not opened the round
	}
	return fmt.Errorf("nodes %v are not ready: run the same command, with --restart-all, on every node", missing)
}

// beginRound starts all ranks of this node.
func (l *Launcher) beginRound(restarts int) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stopping > 0 {
		return nil
	}
	l.round = round{restarts: restarts, changed: l.round.changed}
	for _, r := range l.ranks {
		if err := l.begin(r); err != nil {
			return err
		}
		l.active++
	}
	return nil
}

// endInRound records the end of a rank's process. l.mu is held.
func (l *Launcher) endInRound(r *rank) {
	if r.result.Code != 0 && l.round.failed == nil && !l.round.ending {
		l.round.failed = r
	}
	l.rest(r)
	select {
	case l.round.changed <- struct{}{}:
	default:
	}
}

// roundState returns the first rank that failed in this round, and whether all have ended.
func (l *Launcher) roundState() (failed *rank, allEnded bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.round.failed, l.active == 1 // the 1 is runRounds itself
}

// awaitRound returns when a rank of this node has failed, all have succeeded, another node calls for a restart, or the launcher
// stops.
func (l *Launcher) awaitRound(peers *rounds) (failed *rank, succeeded bool) {
	var poll <-chan time.Time
	if l.nodes != nil {
		tick := time.NewTicker(callPoll)
		defer tick.Stop()
		poll = tick.C
	}
	for {
		if failed, allEnded := l.roundState(); failed != nil || allEnded {
			return failed, failed == nil
		}
		select {
		case <-l.life.Done():
			return nil, false
		case <-l.round.changed:
		case <-poll:
			if l.restartIsCalled(peers) {
				failed, _ = l.roundState()
				return failed, false
			}
		}
	}
}

func (l *Launcher) restartIsCalled(peers *rounds) bool {
	peers.use(l.checkStore())
	ctx, cancel := context.WithTimeout(l.life, storeTime)
	defer cancel()
	call, _ := peers.called(ctx) // the ranks keep running while the rendezvous is down
	return call == callRestart
}

// call proposes how the round ends, and returns the decision. If the rendezvous is down, this node follows its own proposal.
func (l *Launcher) call(peers *rounds, proposal string) (decision string) {
	peers.use(l.checkStore())
	ctx, cancel := context.WithTimeout(l.life, storeTime)
	defer cancel()
	decision, err := peers.call(ctx, proposal)
	if err != nil {
		return proposal
	}
	return decision
}

// roundFailure is why a round ended. Rank is -1 if the failure was on another node.
type roundFailure struct {
	ExitError
	verdict verdict
}

// endRound stops the ranks of this node, and waits until all have ended or the launcher stops.
func (l *Launcher) endRound(failed *rank) roundFailure {
	l.mu.Lock()
	cause, reason := roundFailure{ExitError: ExitError{Rank: -1}}, "another node has failed or was replaced"
	if failed != nil {
		cause = roundFailure{ExitError{Rank: failed.index, Code: failed.result.Code, Signal: failed.result.Signal}, failed.verdict}
		reason = cause.Error()
	}
	l.round.ending = true
	l.signalAll(syscall.SIGTERM, reason)
	l.mu.Unlock()
	for {
		if _, allEnded := l.roundState(); allEnded {
			return cause
		}
		select {
		case <-l.life.Done():
			return cause
		case <-l.round.changed:
		}
	}
}

// giveUp records that the job is not restarted after cause.
func (l *Launcher) giveUp(cause roundFailure, decision string) {
	e := Event{Kind: GaveUp, Rank: cause.Rank, Code: cause.Code, Signal: cause.Signal}
	switch {
	case cause.verdict.futile != "":
		e.Reason = cause.verdict.futile
	case decision == callFinished:
		e.Reason = "not restarting the job, because the ranks of another node have finished"
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	e.Restarts = l.round.restarts
	l.events.emit(e)
	if cause.Rank >= 0 {
		l.failed = &cause.ExitError
	}
}
