package bench

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"
)

// stage is a crew with a Unix socket. The ranks of all teams connect to it, and get their commands through it.
type stage struct {
	*crew
	teams   []*team
	l       net.Listener
	arrived chan arrival
}

// arrival is a rank that has connected to the stage and identified itself.
type arrival struct {
	team string
	rank int
	orders
}

func newStage(ctx context.Context, o Options) (*stage, error) {
	c, err := newCrew(ctx, o)
	if err != nil {
		return nil, err
	}
	l, err := net.Listen("unix", c.dir+"/stage")
	if err != nil {
		c.close()
		return nil, err
	}
	s := &stage{crew: c, l: l, arrived: make(chan arrival)}
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go s.greet(conn)
		}
	}()
	return s, nil
}

func (s *stage) greet(conn net.Conn) {
	a := arrival{orders: orders{conn, bufio.NewReaderSize(conn, 1<<16)}}
	if text, err := a.in.ReadString('\n'); err == nil {
		if _, err := fmt.Sscanf(text, "hello %s %d", &a.team, &a.rank); err == nil {
			select {
			case s.arrived <- a:
				return
			case <-s.over:
			}
		}
	}
	_ = conn.Close()
}

// path returns the path of the socket to which ranks connect.
func (s *stage) path() string { return s.l.Addr().String() }

// enlist registers a team of n ranks, which the given processes will connect.
func (s *stage) enlist(name string, n int, procs []*proc) *team {
	t := &team{name: name, ranks: make([]*orders, n), procs: procs, hosts: s.hosts}
	s.teams = append(s.teams, t)
	return t
}

func (t *team) complete() bool { return !slices.Contains(t.ranks, nil) }

// awaitRanks waits for at most d until the ranks of all teams have connected. A team with missing ranks gets the reason in its field out.
func (s *stage) awaitRanks(d time.Duration) error {
	late := time.After(d)
	for {
		if !slices.ContainsFunc(s.teams, func(t *team) bool { return t.out == nil && !t.complete() }) {
			return nil
		}
		select {
		case a := <-s.arrived:
			for _, t := range s.teams {
				if t.name == a.team && a.rank < len(t.ranks) {
					t.ranks[a.rank] = &a.orders
				}
			}
		case e := <-s.events:
			for _, t := range s.teams {
				if e.end && t.out == nil && !t.complete() && slices.Contains(t.procs, e.p) {
					t.out = fmt.Errorf("failed to start (%v): %s", e.p.cmd.ProcessState, lastLines(e.p.stderr()))
				}
			}
		case <-late:
			for _, t := range s.teams {
				if t.out == nil && !t.complete() {
					t.retire(fmt.Errorf("some of its ranks did not start within %v", d))
				}
			}
		case <-s.ctx.Done():
			return s.ctx.Err()
		}
	}
}

// lastLines returns the end of a process's output, which usually holds the reason for its failure.
func lastLines(s string) string { return strings.TrimSpace(s[max(0, len(s)-600):]) }

// close disconnects the ranks, and gives them time to exit before it kills them. Launchers and libraries leave files behind when they are
// killed.
func (s *stage) close() {
	defer s.crew.close()
	_ = s.l.Close()
	for _, t := range s.teams {
		t.hangUp()
	}
	delay := 5 * time.Second
	if s.ctx.Err() != nil { // after an interrupt, do not wait for the current turn to end
		delay = 0
	}
	late := time.AfterFunc(delay, func() {
		for _, p := range s.all {
			p.end()
		}
	})
	defer late.Stop()
	tooLate := time.After(delay + 3*time.Second)
	for _, p := range s.all {
		select {
		case <-p.done:
		case <-tooLate:
			return
		}
	}
}
