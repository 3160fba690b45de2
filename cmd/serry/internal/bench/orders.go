package bench

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/pg"

	"golang.org/x/sys/unix"
)

// orders is the rank program that runs the commands it receives over a socket. The ranks of the other libraries speak the same protocol
// (peers/rank.h).
func (r *rank) orders() error {
	w, err := r.join()
	if err != nil {
		return err
	}
	var arena []byte
	if r.Shared {
		arena, err = w.Alloc(int(r.Arena))
	} else {
		arena, err = unix.Mmap(-1, 0, int(r.Arena), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	}
	if err != nil {
		return fmt.Errorf("allocating %s for buffers: %w", bytesize.Text(r.Arena), err)
	}
	for i := 0; i < len(arena); i += 4 { // fault in the pages, and fill them with an ordinary float
		binary.LittleEndian.PutUint32(arena[i:], math.Float32bits(1))
	}
	conn, err := net.Dial("unix", r.Stage)
	if err != nil {
		return err
	}
	fmt.Fprintf(conn, "hello %s %d\n", r.Team, r.Rank)
	p := &performer{rank: r, w: w, arena: arena}
	for in := bufio.NewReader(conn); ; {
		line, err := in.ReadString('\n')
		if errors.Is(err, io.EOF) {
			return w.Leave(r.ctx)
		}
		if err != nil {
			return err
		}
		answer, err := p.obey(line)
		if err != nil {
			answer = fmt.Sprintf("failed rank %d: %v", r.Rank, err)
		}
		if _, err := fmt.Fprintln(conn, answer); err != nil {
			return err
		}
	}
}

// performer executes the commands that the program orders receives, on buffers that it cuts from arena.
type performer struct {
	*rank
	w          *pg.World
	arena      []byte
	next, salt int
	more       []*pg.Group
}

func (p *performer) obey(line string) (answer string, err error) {
	word, rest, _ := strings.Cut(line, " ")
	var a, b int
	switch word {
	case "turn":
		return p.turn(rest)
	case "survive":
		_, err = fmt.Sscan(rest, &a)
		if err == nil {
			answer, err = p.survive(a)
		}
	case "late":
		_, err = fmt.Sscan(rest, &a)
		if err == nil {
			answer, err = p.late(time.Duration(a))
		}
	case "groups":
		_, err = fmt.Sscan(rest, &a, &b)
		if err == nil {
			answer, err = p.groups(a, b)
		}
	}
	return answer, err
}

// call is an operation with its buffers.
type call struct {
	Case
	in, out pg.Buffer
}

// place returns the buffers of a case in the given set. Each set has room in the arena for an input and an output.
func (p *performer) place(c Case, set int) call {
	n, part := int(c.Bytes), int(c.Bytes)/p.Size
	first := p.arena[int(c.room())*set:][:n:n]
	second := first
	if !c.InPlace {
		second = p.arena[int(c.room())*set+int(c.room())/2:][:n:n]
	}
	mine := 0 // the offset of the smaller buffer within the larger one
	if c.InPlace {
		mine = part * p.Rank
	}
	switch c.Op {
	case opAllGather:
		first = first[mine:][:part]
	case opReduceScatter:
		second = second[mine:][:part]
	}
	t := dtype.F32
	if c.DType == "bf16" {
		t = dtype.BF16
	}
	return call{c, pg.Buffer{DType: t, Data: first}, pg.Buffer{DType: t, Data: second}}
}

func (p *performer) run(c *call) (err error) {
	switch c.Op {
	case opAllReduce:
		_, err = p.w.AllReduce(p.ctx, c.out, c.in, pg.Sum)
	case opAllGather:
		_, err = p.w.AllGather(p.ctx, c.out, c.in, nil)
	case opReduceScatter:
		_, err = p.w.ReduceScatter(p.ctx, c.out, c.in, pg.Sum, nil)
	case opBroadcast:
		_, err = p.w.Broadcast(p.ctx, c.out, 0)
	case opAllToAll:
		_, err = p.w.AllToAll(p.ctx, c.out, c.in, nil, nil)
	case opSend:
		switch p.Rank {
		case 0:
			err = p.w.Send(p.ctx, c.in, 1, 0)
		case 1:
			err = p.w.Recv(p.ctx, c.out, 0, 0)
		}
	case opBarrier:
		_, err = p.w.Barrier(p.ctx)
	case opMemcpy:
		copy(c.out.Data, c.in.Data)
	}
	return err
}

func (p *performer) turn(order string) (string, error) {
	var c Case
	var inPlace, sets, warm, calls, apart, check int
	if _, err := fmt.Sscan(order, &c.Op, &c.DType, &inPlace, &c.Bytes, &sets, &warm, &calls, &apart, &check); err != nil {
		return "", err
	}
	c.InPlace, c.Ranks = inPlace == 1, p.Size
	buffers := make([]call, sets)
	for i := range buffers {
		buffers[i] = p.place(c, i)
	}
	at := make([]reading, calls)
	for i := -warm; i < calls; i++ {
		b := &buffers[p.next%sets]
		p.next++
		if apart == 1 || i == 0 {
			if _, err := p.w.Barrier(p.ctx); err != nil {
				return "", err
			}
		}
		entered := monotonic()
		err := p.run(b)
		left := monotonic()
		if err != nil {
			return "", err
		}
		if i >= 0 {
			at[i] = reading{entered, left}
		}
	}
	if check == 1 || calls > 20 { // checking or formatting a long answer could take the core of a rank that is still being timed
		if _, err := p.w.Barrier(p.ctx); err != nil {
			return "", err
		}
	}
	if check == 1 {
		if wrong, err := p.check(&buffers[0]); wrong != "" || err != nil {
			return wrong, err
		}
	}
	var s strings.Builder
	s.WriteString("times")
	for _, r := range at {
		fmt.Fprint(&s, " ", r.entered, " ", r.left)
	}
	return s.String(), nil
}

// value returns element i of a rank's input. It is a small integer, so that sums are exact.
func value(rank, i, salt int) int { return i%5 + 5*rank + salt }

// expected returns element i of the correct result.
func (p *performer) expected(c *call, i, salt int) int {
	n, part := p.Size, len(c.in.Data)/p.Size/c.in.DType.Size()
	switch c.Op {
	case opAllGather:
		part = len(c.in.Data) / c.in.DType.Size()
		return value(i/part, i%part, salt)
	case opAllToAll:
		return value(i/part, part*p.Rank+i%part, salt)
	case opBroadcast:
		return value(0, i, salt)
	case opSend:
		if p.Rank == 1 { // only rank 1 receives
			return value(0, i, salt)
		}
	case opReduceScatter:
		i += part * p.Rank
		fallthrough
	case opAllReduce:
		return n*(i%5+salt) + 5*n*(n-1)/2 // the sum of value over all ranks
	}
	return value(p.Rank, i, salt)
}

// check runs the call once more with new values, and verifies the whole result.
func (p *performer) check(c *call) (wrong string, err error) {
	p.salt = (p.salt + 1) % 4
	size := c.in.DType.Size()
	for i := range len(c.in.Data) / size {
		if v := float32(value(p.Rank, i, p.salt)); size == 4 {
			binary.LittleEndian.PutUint32(c.in.Data[4*i:], math.Float32bits(v))
		} else {
			binary.LittleEndian.PutUint16(c.in.Data[2*i:], dtype.ToBF16(v))
		}
	}
	if err := p.run(c); err != nil {
		return "", err
	}
	for i := range len(c.out.Data) / size {
		got, want := float32(0), float32(p.expected(c, i, p.salt))
		if size == 4 {
			got = math.Float32frombits(binary.LittleEndian.Uint32(c.out.Data[4*i:]))
		} else {
			got, want = dtype.FromBF16(binary.LittleEndian.Uint16(c.out.Data[2*i:])), dtype.FromBF16(dtype.ToBF16(want))
		}
		if got != want {
			return fmt.Sprintf("wrong rank %d, %s: element %d is %v, want %v", p.Rank, c.Op, i, got, want), nil
		}
	}
	return "", nil
}

// survive runs an all_reduce after a kill, and checks that exactly left ranks have contributed.
func (p *performer) survive(left int) (string, error) {
	x := []float32{1}
	res, err := p.w.AllReduce(p.ctx, pg.F32(x), pg.F32(x), pg.Sum)
	if err != nil {
		return "", err
	}
	if int(x[0]) != left || len(res.Active.Slots()) != left {
		return fmt.Sprintf("wrong rank %d: %v of %d ranks, want %d", p.Rank, x[0], len(res.Active.Slots()), left), nil
	}
	return "ok", nil
}
