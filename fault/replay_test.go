package fault

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/long"
)

// taping makes every simulated process record a tape.
var taping bool

// tapes runs a schedule with faults, and returns the tape of each process.
func tapes(t testing.TB, run func(seed uint64, trace bool) *world, seed uint64) (ts [][]byte) {
	taping = true
	defer func() { taping = false }()
	w := run(seed, false)
	for _, f := range w.fails {
		t.Fatalf("seed %d: %s", seed, f)
	}
	for _, p := range w.procs {
		if p.m != nil {
			ts = append(ts, p.taped)
		}
	}
	return ts
}

// TestTapes replays recorded tapes, to check that a machine depends only on its events.
func TestTapes(t *testing.T) {
	steps, size, n := 0, 0, uint64(100)
	if !long.Enabled || testing.Short() {
		n = 20
	}
	for seed := range n {
		run := simulate
		if seed%4 == 3 {
			run = simulateHalves
		}
		for _, b := range tapes(t, run, seed+1) {
			r, err := Replay(b, nil)
			if err != nil || r.Differs != "" || r.Cut > 0 || r.Full || r.Steps == 0 {
				t.Fatalf("seed %d: %+v, %v", seed+1, r, err)
			}
			steps, size = steps+r.Steps, size+len(b)
		}
	}
	t.Logf("%d steps, %d bytes each", steps, size/steps)
}

// fill gives each field a value that is not zero.
func fill(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Field(i); f.CanSet() || v.Type().Field(i).Anonymous {
				fill(f)
			}
		}
	case reflect.Array: // such as a Set or a Nonce
		fill(v.Index(0))
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case reflect.String:
		v.SetString("why")
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int64: // such as a Time
		v.SetInt(int64(time.Second))
	case reflect.Interface:
		if v.Type() == reflect.TypeFor[Msg]() {
			v.Set(reflect.ValueOf(catchUpRequest{header{1}}))
		}
	default:
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	}
}

// TestTapeHasAll checks that the codec keeps every field of every event, effect and message.
func TestTapeHasAll(t *testing.T) {
	for _, of := range [][]wireType{eventTypes, effectTypes, messageTypes} {
		for _, s := range of {
			x := reflect.New(reflect.TypeOf(s.decode(&codec{b: make([]byte, 1<<16), dec: true}))).Elem()
			fill(x)
			var c codec
			c.put(of, x.Interface())
			d := codec{b: c.b, dec: true}
			if got := d.get(of, "sample"); d.err != nil || !reflect.DeepEqual(got, x.Interface()) {
				t.Errorf("%T: %v\ngives %+v\nwant  %+v", x.Interface(), d.err, got, x.Interface())
			}
		}
	}
}

// TestDescriptions checks that every entry of a tape is described by a sentence without Go syntax.
func TestDescriptions(t *testing.T) {
	for _, of := range [][]wireType{eventTypes, effectTypes, messageTypes} {
		for _, s := range of {
			x := reflect.New(reflect.TypeOf(s.decode(&codec{b: make([]byte, 1<<16), dec: true}))).Elem()
			for _, filled := range []bool{false, true} {
				if filled {
					fill(x)
				}
				text := ""
				if m, ok := x.Interface().(Msg); ok {
					text = describeMsg(m)
				} else {
					text = describe(x.Interface())
				}
				if text == "" || strings.ContainsAny(text, "{}%") {
					t.Errorf("%T: %q", x.Interface(), text)
				}
			}
		}
	}
	for _, c := range []struct {
		x    any
		want string
	}{
		{Received{From: ID{2, 1}, Msg: promise{header{1}, Ballot{ballotBase(1) + 1, 0}, Ballot{}, Value{}, nil, []ID{{3, 1}}, nil, nil}},
			"rank 2 says: promise for ballot 1 of rank 0, also for the dead rank 3"},
		{Send{To: ID{1, 3}, Msg: prepare{header{4}, Ballot{ballotBase(4) + 2, 0}, []suspicion{{ID: ID{2, 1}, Why: "rank 2 died"}}, nil, 0, 0, nil}},
			"tells rank 1 (incarnation 3): prepare ballot 2 of rank 0 to end epoch 4: rank 2 died"},
		{Install{View: testView(0, 0), Lost: []Member{{ID: ID{2, 1}}}, Cuts: []Cut{{Group: 1, Seq: 17}}, Why: "rank 2 died"},
			"begins epoch 1, with ranks 0-1; lost: rank 2; group 1 is cut after op 17 (rank 2 died)"},
		{Overdue{Group: 1, Seq: 7, Missing: SetOf(2)}, "op 7 of group 1 timed out, and rank 2 has not arrived"},
		{JoinAsk{Member: Member{ID: ID{Slot: -1}, Nonce: Nonce{0xab}}}, "newcomer ab000000 asks to join"},
	} {
		if got := describe(c.x); got != c.want {
			t.Errorf("%q\nwant %q", got, c.want)
		}
	}
}

// TestTapeThatDiffers checks that a replay detects a changed machine and a changed tape.
func TestTapeThatDiffers(t *testing.T) {
	b := tapes(t, simulate, 3)[0]
	var said, fields []string
	whole, err := Replay(b, func(s, f string) { said, fields = append(said, s), append(fields, f) })
	if err != nil || whole.Differs != "" {
		t.Fatalf("%+v, %v", whole, err)
	}
	text := strings.Join(said, "\n")
	for _, want := range []string{"at 0s: rank 0 begins in epoch 1, with ranks 0-", " says: ", "\n    tells rank", "\n    shows its host: in epoch 1, ballot 1 of rank ", "\n    sees "} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is not said:\n%.3000s", want, text)
		}
	}
	text = strings.Join(fields, "\n")
	for _, want := range []string{"tapeStart{Self 0.1", "\nReceived{", "\nSend{", "\npublish Record{", "\nread "} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is no field:\n%.3000s", want, text)
		}
	}
	// With one event removed, the later effects differ.
	var ends []int
	for i := len(tapeMagic); i < len(b); i = ends[len(ends)-1] {
		ends = append(ends, i+entryHead+int(uint32(b[i])|uint32(b[i+1])<<8|uint32(b[i+2])<<16))
	}
	seen := 0
	for i := 1; i < len(ends); i++ {
		r, err := Replay(append(bytes.Clone(b[:ends[i-1]]), b[ends[i]:]...), nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.Differs != "" {
			seen++
			if r.Steps < i-1 || !strings.Contains(r.Differs, "of rank 0") {
				t.Errorf("without step %d: %+v", i+1, r)
			}
		}
	}
	if seen < len(ends)/8 {
		t.Errorf("of %d steps only %d are missed", len(ends), seen)
	}
	t.Log(len(ends), "steps,", seen, "are missed")
	// A truncated tape is replayed up to its last complete entry.
	for _, n := range []int{0, 5, len(tapeMagic), len(tapeMagic) + 3, ends[3] - 1, ends[3], ends[3] + 9, len(b) - 1} {
		r, err := Replay(b[:n], nil)
		if err != nil || r.Differs != "" || r.Steps > 0 != (n > ends[0]) || n == ends[3] && r.Steps != 4 {
			t.Errorf("%d of %d bytes: %+v, %v", n, len(b), r, err)
		}
	}
	b[ends[4]+entryHead+2] ^= 1
	if r, err := Replay(b, nil); err == nil || r.Steps != 5 || !strings.Contains(err.Error(), "damaged") {
		t.Errorf("a wrong bit: %+v, %v", r, err)
	}
	if _, err := Replay([]byte("something else"), nil); err == nil {
		t.Error("it is no tape")
	}
}

// An evicted process may join again with the same Config, so one file can hold two tapes.
func TestTapeOfTwo(t *testing.T) {
	ts := tapes(t, simulate, 3)
	a, _ := Replay(ts[0], nil)
	b, _ := Replay(ts[1], nil)
	r, err := Replay(append(bytes.Clone(ts[0]), ts[1]...), nil)
	if err != nil || r.Differs != "" || r.Steps != a.Steps+b.Steps || r.Self != b.Self {
		t.Errorf("%+v, %v; alone %+v and %+v", r, err, a, b)
	}
}

func TestTapeThatIsFull(t *testing.T) {
	var b []byte
	tape := &Tape{Limit: 1000, Write: func(x []byte) { b = append(b, x...) }}
	m, _ := tape.New(Config{Self: ID{0, 1}, View: View{Epoch: 1, Size: 1, Capacity: 1, Members: []Member{{ID: ID{0, 1}}}}}, 0)
	for i := range 100 {
		tape.Step(m, Time(i)*ms, Entered{uint64(i)})
	}
	if r, err := Replay(b, nil); err != nil || !r.Full || r.Steps < 10 || r.Steps > 99 || len(b) > 1100 {
		t.Errorf("%d bytes: %+v, %v", len(b), r, err)
	}
}

// The event that made a machine panic is on its tape.
func TestTapeOfAPanic(t *testing.T) {
	var b []byte
	tape := &Tape{Write: func(x []byte) { b = append(b, x...) }}
	m, _ := tape.New(Config{Self: ID{0, 1}, View: View{Epoch: 1, Size: 2, Capacity: 2, Members: []Member{{ID: ID{0, 1}}, {ID: ID{1, 1}}}}}, 0)
	m.proposer.askedAt = nil // an injected bug: starting a ballot now panics
	func() {
		defer func() { _ = recover() }()
		tape.Step(m, ms, Died{ID{1, 1}})
	}()
	if r, err := Replay(b, nil); err != nil || r.Steps != 1 || !strings.Contains(r.Differs, "Died{ID 1.1}: it panicked then") {
		t.Errorf("%+v, %v", r, err)
	}
}

// A tape with invalid limits is refused, because a machine could loop forever with them.
func TestTapeOfNoMachine(t *testing.T) {
	for _, d := range []Time{-1, 1, 1 << 62} {
		var b []byte
		tape := &Tape{Limit: tapeLimit, Write: func(x []byte) { b = append(b, x...) }}
		tape.put([]byte(tapeMagic))
		tape.begin(0, tapeStart{Config: Config{View: View{Members: []Member{{ID: ID{0, 1}}}}, BallotTimeout: d}})
		tape.end()
		if r, err := Replay(b, nil); err == nil || r.Steps > 0 || !strings.Contains(err.Error(), "a limit of "+d.String()) {
			t.Errorf("%+v, %v", r, err)
		}
	}
}

// Step does not allocate when there is no tape.
func TestStepWithoutATape(t *testing.T) {
	var tape *Tape
	m, _ := tape.New(Config{Self: ID{0, 1}, View: View{Epoch: 1, Size: 1, Capacity: 1, Members: []Member{{ID: ID{0, 1}}}}}, 0)
	with := testing.AllocsPerRun(100, func() { tape.Step(m, ms, Tick{}) })
	without := testing.AllocsPerRun(100, func() { m.Step(ms, Tick{}) })
	if with > without {
		t.Errorf("%v allocations, %v without", with, without)
	}
}

func FuzzReplay(f *testing.F) {
	for seed := range uint64(3) {
		f.Add(tapes(f, simulate, seed+1)[0])
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) > 1<<16 {
			return
		}
		for i := len(tapeMagic); i+entryHead < len(b); { // repair the checksums, so that the decoder sees the mutated entries
			n := int(uint32(b[i]) | uint32(b[i+1])<<8)
			if i+entryHead+n > len(b) {
				break
			}
			b[i+2], b[i+3] = 0, 0
			sum(b[i:], n)
			i += entryHead + n
		}
		_, _ = Replay(b, func(string, string) {})
	})
}

func sum(b []byte, n int) {
	binary.LittleEndian.PutUint32(b[4:], crc32.Checksum(b[entryHead:entryHead+n], castagnoli))
}
