package chaos

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

// tries is the number of steps in which a rank must reach its fault point. After that, it cancels the command to die there.
const tries = 100

// runCommands runs the commands that have arrived. It is called before each step.
//
//	die POINT NTH [OP]  die on reaching the fault point for the Nth time, counted from now or within an operation OP
//	stop POINT NTH [OP] stop there instead
//	late DURATION       sleep before this step
//	reset N             close TCP connection N
//	garble N            write garbage into TCP connection N
//	pace DURATION       sleep this long between all later steps
//	touch BYTES         touch more memory; listen does that at once
//	onepeer             die in the next all_to_all, after sending to exactly one peer
//	leave               leave the world
//	stats               print the resources that this process holds, as "stats JSON"
//	invite              print the value of SERRY_PEERS for a joining rank, as "invite TEXT"
func (r *rank) runCommands(step int) {
	if r.armed != "" && step >= r.until {
		faultpoint.Disarm()
		r.say("missed %s", r.armed)
		r.armed, r.aim = "", aim{}
	}
	for {
		select {
		case line := <-r.orders:
			if err := r.runCommand(line, step); err != nil {
				r.say("cannot %s: %v", line, err)
			}
			if strings.HasPrefix(line, "late ") {
				return // at most one delay in each step
			}
			continue
		default:
		}
		return
	}
}

// aim is the fault point at which a rank must kill or stop itself.
type aim struct {
	point string
	nth   int
	op    history.Op // only in an operation of this kind, unless it is 0
	stop  bool
}

// armFor arms the fault point if the operation that begins is of the kind that the rank aims at.
func (r *rank) armFor(op history.Op) {
	if a := r.aim; a.op != 0 && a.op == op {
		faultpoint.Arm(a.point, a.nth, r.atFaultPoint(a.stop))
	}
}

// disarmAfter disarms the fault point when such an operation has ended without reaching it. The next one arms it again.
func (r *rank) disarmAfter(op history.Op) {
	if a := r.aim; a.op != 0 && a.op == op {
		faultpoint.Disarm()
	}
}

func (r *rank) runCommand(line string, step int) error {
	word, rest, _ := strings.Cut(line, " ")
	switch word {
	case "die", "stop":
		a := aim{stop: word == "stop"}
		var op string
		if n, err := fmt.Sscan(rest, &a.point, &a.nth, &op); n < 2 {
			return err
		}
		if !faultpoint.Enabled {
			return ErrNoFaultpoints
		}
		faultpoint.Disarm()
		a.op = history.ParseOp(op)
		if op == "" {
			faultpoint.Arm(a.point, a.nth, r.atFaultPoint(a.stop))
		} else if a.op == 0 {
			return fmt.Errorf("chaos: unknown operation %q", op)
		}
		r.aim = a
		r.armed, r.until = line, step+tries
	case "late", "pace":
		d, err := time.ParseDuration(rest)
		if err != nil {
			return err
		}
		if word == "pace" {
			r.Pause = d
		} else {
			time.Sleep(d)
		}
	case "reset", "garble":
		var n int
		if _, err := fmt.Sscan(rest, &n); err != nil {
			return err
		}
		if err := breakSocket(n, word == "garble"); err != nil {
			return err
		}
	case "leave":
		r.leaves = true
	case "onepeer":
		r.faults.armed.Store(true)
	case "stats":
		b, err := json.Marshal(holds())
		if err != nil {
			return err
		}
		r.say("stats %s", b)
	case "invite":
		r.say("invite %s", r.w.Invite())
	default:
		return fmt.Errorf("chaos: unknown command %q", line)
	}
	r.say("did %s", line)
	return nil
}
