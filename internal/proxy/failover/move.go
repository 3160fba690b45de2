package failover

import "time"

const (
	// MaxMoves is how many streams leave an instance at a time.
	MaxMoves = 4
	// SwitchTime is the longest pause of a stream whose target may have queued it.
	SwitchTime = 1500 * time.Millisecond
	// enqueueTime is the time after which an engine's load includes a request that it was sent.
	enqueueTime = 250 * time.Millisecond
)

// move is a stream's progress in leaving a drained instance.
type move struct {
	from      *Attempt // the old attempt; nil between moves
	alone     bool     // a switch has taken too long, perhaps because of other moves, so the next one has no company
	notBefore time.Time

	warmUp    time.Duration // how long the warm-up took
	contested bool          // other attempts were waiting for the target when the warm-up freed its place
	sent      int           // the target's Load.Sent at that time
}

func (m *move) share() int {
	if m.alone {
		return MaxMoves
	}
	return 1
}

// BeginMove reports whether the stream of an attempt may look for a target now. If so, the driver must end the move with NoTarget,
// Stay or Moved.
func (r *Request) BeginMove(now time.Time, from *Attempt) bool {
	m := &r.move
	if now.Sub(from.generated) >= r.CrashWindow {
		r.clearCharges(from)
	}
	crowded := from.Decoder.Moves+m.share() > MaxMoves
	if crowded || now.Before(m.notBefore) || r.atLimit(true) {
		return false
	}
	m.from = from
	from.Decoder.Moves += m.share()
	return true
}

// Warmed records that a warm-up has generated a token, and closes it.
func (r *Request) Warmed(now time.Time, a *Attempt) {
	a.Close()
	m, target := &r.move, a.Decoder
	m.warmUp, m.contested, m.sent = now.Sub(a.sent), target.Open > target.Streaming, target.Sent
}

// Overdue reports whether the driver must abandon a switch that has not taken the stream over yet. oldFailed is true if the old attempt
// is known to have failed. The switch then becomes a continuation, and keeps its place in the queue.
func (r *Request) Overdue(now time.Time, a *Attempt, oldFailed bool) bool {
	m, pause := &r.move, now.Sub(a.sent)
	if oldFailed || m.from.Decoder.Run() != m.from.decoderRun {
		a.Purpose = Continue
	}
	if a.Purpose != Switch || pause < SwitchTime {
		return false
	}
	mayBeQueued := m.contested || a.Decoder.Sent > m.sent+1
	if waiting, known := a.Decoder.Queue(a.sent.Add(enqueueTime)); known {
		mayBeQueued = waiting > 0
	}
	return mayBeQueued || !a.Decoder.Ready() || pause >= 2*m.warmUp
}

// NoTarget ends a move for which no instance could be used.
func (r *Request) NoTarget(now time.Time) {
	r.endMove()
	r.newRound(now)
	r.move.notBefore = r.nextRound
}

// Stay ends a move whose warm-up or switch has failed or was abandoned.
func (r *Request) Stay(now time.Time, a *Attempt, f Failure) {
	r.endMove()
	r.record(now, a, f)
	if a.Purpose == Switch { // the stream gets time to catch up before its next pause
		r.move.notBefore = now.Add(2 * now.Sub(a.sent))
		r.move.alone = r.move.alone || f.Cause == Abandoned
	}
}

// Moved ends a move whose switch has taken the stream over.
func (r *Request) Moved() {
	r.endMove()
	r.move, r.backoff = move{}, 0
}

func (r *Request) endMove() {
	r.move.from.Decoder.Moves -= r.move.share()
	r.move.from = nil
}
