package probe

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/mesh"
)

// seen is a process of this host in one world, as read from its shared memory. It must be closed.
type seen struct {
	statusPage
	pid   int // in the reader's pid namespace; for a dead process, in its own
	state status.State
	start uint64 // its start time, as in host.Ident
	nonce [16]byte
	arena *io.SectionReader
	f     *os.File
}

func (s *seen) close() { _ = s.f.Close() }

// self returns the process's own entry in the view that it publishes, or nil if it is not a member.
func (s *seen) self() *Member {
	for i := range s.Members {
		if s.Members[i].Nonce == s.nonce {
			return &s.Members[i]
		}
	}
	return nil
}

func closeAll(ss []*seen) {
	for _, s := range ss {
		s.close()
	}
}

// segmentLink is how /proc names the segment of a process, as a descriptor and as a mapping.
const segmentLink = "/memfd:" + mesh.SegmentName + " (deleted)"

// process opens a process's status page for each world that it is in. It ignores the segments of peers and of its parent, for which it may
// also have descriptors.
func process(pid int) (out []*seen, err error) {
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	fds, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	state, inner := stateOf(pid)
	for _, fd := range fds {
		if link, err := os.Readlink(filepath.Join(dir, fd.Name())); err != nil || link != segmentLink {
			continue
		}
		f, err := os.Open(filepath.Join(dir, fd.Name()))
		if err != nil {
			return out, err
		}
		s, err := read(f, f)
		// A process has a second descriptor of its own segment while it passes the segment to a peer.
		if err != nil || s.pid != inner || slices.ContainsFunc(out, func(x *seen) bool { return x.nonce == s.nonce }) {
			_ = f.Close()
			if err != nil && !errors.Is(err, errNoCard) {
				return out, err
			}
			continue
		}
		s.pid, s.state = pid, state
		out = append(out, s)
	}
	return out, nil
}

// read reads a segment. The resulting pid is in the owner's pid namespace.
func read(r io.ReaderAt, f *os.File) (*seen, error) {
	seg, err := mesh.ReadSegment(r)
	if err != nil {
		return nil, err
	}
	s := &seen{pid: seg.PID, nonce: seg.Nonce, arena: seg.Arena, f: f, state: status.Running, start: seg.StartTime}
	if seg.Dead {
		s.state = status.Dead
	}
	s.statusPage, err = readCard(seg.Shown)
	return s, err
}

// stateOf returns the state of a process, and its pid in its own pid namespace.
func stateOf(pid int) (s status.State, inner int) {
	s, inner = status.Running, pid
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return status.Dead, pid
	}
	for line := range strings.Lines(string(b)) {
		k, v, _ := strings.Cut(line, ":")
		f := strings.Fields(v)
		switch {
		case len(f) == 0:
		case k == "NSpid":
			inner, _ = strconv.Atoi(f[len(f)-1])
		case k == "State" && (f[0] == "T" || f[0] == "t"):
			s = status.Stopped
		case k == "State" && (f[0] == "Z" || f[0] == "X"):
			s = status.Dead
		}
	}
	return s, inner
}

// sameProcess reports whether the process with this pid has the given start time. Otherwise the pid is from another namespace.
func sameProcess(pid int, start uint64) bool {
	t, err := host.StartTime(pid)
	return err == nil && t == start
}

// allProcesses opens the status pages on this host that the filter accepts. denied counts the processes that this user may not inspect.
func allProcesses(is func(*seen) bool) (out []*seen, denied int) {
	dirs, _ := os.ReadDir("/proc")
	for _, d := range dirs {
		pid, err := strconv.Atoi(d.Name())
		if err != nil {
			continue
		}
		ss, err := process(pid)
		if errors.Is(err, fs.ErrPermission) {
			denied++
		}
		for _, s := range ss {
			if is(s) {
				out = append(out, s)
			} else {
				s.close()
			}
		}
	}
	return out, denied
}

// inGroups calls f for each live process of a world in the given process groups, unless its membership has ended.
func inGroups(groups []int, f func(*seen)) {
	allInGroups(groups, func(_ int, s *seen) {
		if s.Over == "" {
			f(s)
		}
	})
}

// allInGroups calls f for each live process in the given process groups that is or was in a world, with its group.
func allInGroups(groups []int, f func(group int, s *seen)) {
	dirs, _ := os.ReadDir("/proc")
	for _, d := range dirs {
		pid, err := strconv.Atoi(d.Name())
		if err != nil {
			continue
		}
		g, err := unix.Getpgid(pid)
		if err != nil || !slices.Contains(groups, g) {
			continue
		}
		ss, _ := process(pid)
		for _, s := range ss {
			if s.state != status.Dead {
				f(g, s)
			}
		}
		closeAll(ss)
	}
}

// Invitations returns the invitations of all members in the given Unix process groups. A launcher passes them to a rank that it restarts.
func Invitations(groups []int) (invites []string) {
	inGroups(groups, func(s *seen) {
		if s.Invite != "" {
			invites = append(invites, s.Invite)
		}
	})
	return invites
}

// Founding reports whether a process in these process groups waits for the initial ranks of a world of the given size.
func Founding(groups []int, size int) (waits bool) {
	inGroups(groups, func(s *seen) { waits = waits || s.Epoch == 0 && s.Size == size })
	return waits
}

// descends reports whether ancestor started the process pid, directly or through others.
func descends(pid, ancestor int) bool {
	for pid > 1 {
		b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		f := strings.Fields(string(b[bytes.LastIndexByte(b, ')')+1:])) // the fields are the state, the parent's pid, and more
		if err != nil || len(f) < 2 {
			return false
		}
		pid, _ = strconv.Atoi(f[1])
		if pid == ancestor {
			return true
		}
	}
	return false
}

// mappedByPeers reads the wanted segments through the mappings that the processes in by have of them. That reaches dead processes, and
// those in other containers. Reading another process's mappings needs the permission to trace it.
func mappedByPeers(by []*seen, wanted func(nonce [16]byte) bool) (out []*seen) {
	for _, n := range by {
		maps, err := os.Open(fmt.Sprintf("/proc/%d/maps", n.pid))
		if err != nil {
			continue
		}
		for sc := bufio.NewScanner(maps); sc.Scan(); {
			// The fields are the address range, permissions, offset, device, inode and path.
			f := strings.Fields(sc.Text())
			if len(f) < 6 || strings.Join(f[5:], " ") != segmentLink || strings.Trim(f[2], "0") != "" {
				continue
			}
			from, _, _ := strings.Cut(f[0], "-")
			at, err := strconv.ParseInt(from, 16, 64)
			if err != nil {
				continue
			}
			mem, err := os.Open(fmt.Sprintf("/proc/%d/mem", n.pid))
			if err != nil {
				break
			}
			s, err := read(io.NewSectionReader(mem, at, 1<<47), mem)
			if err != nil || !wanted(s.nonce) || slices.ContainsFunc(out, func(o *seen) bool { return o.nonce == s.nonce }) {
				_ = mem.Close()
				continue
			}
			if s.state != status.Dead && sameProcess(s.pid, s.start) {
				s.state, _ = stateOf(s.pid)
			}
			out = append(out, s)
		}
		_ = maps.Close()
	}
	return out
}

// rank returns the process's entry in the snapshot.
func (s *seen) rank(hostname string) status.Rank {
	r := status.Rank{Rank: s.Slot, Incarnation: s.Inc, PID: s.pid, Host: hostname, State: s.state, Epoch: s.Epoch, Boundary: s.boundary}
	if m := s.self(); m != nil {
		r.Address = m.TCP
	}
	if s.Over != "" {
		r.State, r.Why = status.Out, s.Over
		return r
	}
	if s.Epoch == 0 {
		r.State, r.Why = status.Out, "waiting to join at the members' next Boundary"
		return r
	}
	r.Links, r.WaitShare, r.WaitShareFor, r.Quorum = s.links, s.waitShare, s.waitShareFor, s.quorum
	r.Work, r.MissingExperts = s.work, s.missingExperts
	now := time.Duration(host.Mono()) - s.zero
	groups, err := collectives.Look(s.arena, s.arena.Size())
	if err != nil {
		r.Why = err.Error()
	}
	for i := range groups {
		g := &groups[i]
		x := status.Group{ID: status.ID(g.Group), Epoch: g.Epoch, Failed: g.Failed, Active: g.Active.Slots(), Entered: g.Entered, Completed: g.Done, Owes: g.Owes, Bytes: g.Bytes}
		if g.Kind != 0 {
			x.Operation = g.Kind.String()
		}
		for _, w := range []collectives.Wait{g.Waits, g.Messages} {
			if w.Seq != 0 {
				o := waitfor.Op{Group: g.Group, Seq: waitfor.Half(w.Seq, w.Phase)}
				x.Waits = append(x.Waits, status.Wait{Seq: o.Seq, What: o.String(), For: w.For.Slots(),
					Seconds: max(0, now-w.Since).Round(time.Microsecond).Seconds()})
			}
		}
		r.Groups = append(r.Groups, x)
	}
	slices.SortFunc(r.Groups, func(a, b status.Group) int { return cmp.Compare(a.ID, b.ID) }) // the world comes first
	return r
}
