package fault

import (
	"bytes"
	"encoding/hex"
	"reflect"
	"strings"
	"testing"
)

func sampleMembers() []Member {
	return []Member{
		{ID: ID{0, 1}, Nonce: Nonce{1, 2, 3}, Host: 7, Addr: []byte("tcp:10.0.0.1:4711")},
		{ID: ID{3, 2}, Nonce: Nonce{9}, Host: 1 << 63},
		{ID: ID{MaxSlots - 1, 1<<32 - 1}, Host: 8},
	}
}

func sampleValue() Value {
	return Value{Epoch: 9, Stay: SetOf(1, 2), New: sampleMembers(), Size: 5, At: 17, Why: "rank 1 died",
		Cuts: []Cut{{1, 40, "", SetOf(0, 1, 2, 3), SetOf(2)}, {1 << 63, 0, "deadlock", SetOf(MaxSlots - 1), Set{}}}}
}

func sampleView() View {
	return View{Epoch: 8, Size: 5, Capacity: 64, Members: sampleMembers(), Incs: []uint32{1, 0, 0, 2}}
}

func sampleReports() []report {
	return []report{{From: ID{1, 1}, N: 3, Silent: SetOf(2, 70)}, {From: ID{3, 2}, N: 1,
		Suspects: []suspicion{{ID{2, 1}, CauseLate, 5, 6, "late"}}, Fails: []cutRequest{{5, "no", Set{}}, {6, "", SetOf(1)}}}}
}

func samples() []Msg {
	h := header{8}
	b, c := Ballot{32769, 3}, Ballot{32770, 1023}
	return []Msg{
		catchUpRequest{h}, evictionNotice{h, 3, "too far"},
		prepare{h, b, []suspicion{{ID{2, 1}, CauseDied, 0, 0, "died"}}, []uint64{1, 100}, 3, 17, sampleMembers()},
		promise{h, b, c, sampleValue(), []groupProgress{{GroupDone{1, []Done{{0, 4}, {1, 5}}, 6, 5}, SetOf(0, 1, 7), SetOf(7), 2}}, []ID{{1, 1}}, []ID{{1, 1}, {2, 1}}, sampleReports()},
		promise{header: h, Ballot: b},
		nack{h, b, c}, accept{h, b, sampleValue()}, accepted{h, b, []ID{{4, 4}}}, keepAlive{h, b}, commit{sampleValue()},
		reportBatch{h, sampleReports()}, livenessQuery{h, ID{1, 2}}, livenessReply{h, ID{1, 2}, true},
		waitQuery{h, 1, 2, 3, SetOf(4)}, waitReply{h, 1, 2, 3, 4, 3, 5, 6, SetOf(0, 1000), true, true, true, 7,
			Caller{8, true, 9, "barrier", 10, "gather", true, SetOf(2), 11, 13, SetOf(5), 12, true}},
		forwardedJoin{h, sampleMembers()[0]}, holdRequest{h, 1, SetOf(3)}, boundaryCount{h, 1, 2, true}, holdAt{h, 1, 2}, holdReady{h, 1, 2}, holdRefused{h, 1, []Nonce{{7}}}, holdRelease{h, 1}, gaveUp{h, "alone"},
		Join{Member{ID: ID{Slot: -1}, Nonce: Nonce{5}, Host: 3, Addr: []byte{0}}, 8},
		Welcome{ID{3, 2}, sampleView(), []Group{{ID: 1, Slots: SetOf(0, 3), Absent: SetOf(0), Active: SetOf(3), Version: 9, Cut: 40, Failed: "x"}}, 17, []byte("step 5"), SetOf(3, 5), sampleValue()},
		Refused{"full"}, Stale{sampleView()}, withdrawal{3, SetOf(1, 70)},
	}
}

func TestCodec(t *testing.T) {
	seen := map[string]bool{}
	for _, m := range samples() {
		seen[reflect.TypeOf(m).Name()] = true
		b := AppendMsg([]byte("before"), m)
		if !bytes.HasPrefix(b, []byte("before")) {
			t.Fatalf("%T: what was in the slice is gone", m)
		}
		b = b[len("before"):]
		got, err := ParseMsg(b)
		if err != nil || !reflect.DeepEqual(got, m) {
			t.Errorf("%T: %v\n got %+v\nwant %+v", m, err, got, m)
		}
		for i := range b { // truncate at every length
			if x, err := ParseMsg(b[:i]); err == nil {
				t.Fatalf("%T: %d of %d bytes parse as %+v", m, i, len(b), x)
			}
		}
		if _, err := ParseMsg(append(bytes.Clone(b), 0)); err == nil {
			t.Errorf("%T: a byte too many", m)
		}
	}
	if len(seen) != len(messageTypes) {
		t.Errorf("samples of %d types, there are %d", len(seen), len(messageTypes))
	}
}

// TestWire pins the encoding. Any change to it needs a new protocol version.
func TestWire(t *testing.T) {
	for _, c := range []struct {
		m    Msg
		want string
	}{
		{accepted{header{300}, Ballot{5, 2}, []ID{{0, 1}, {7, 2}}}, "06 07 ac02 05 02 02 0101 0802"},
		{Join{Member{ID: ID{Slot: -1}, Host: 3, Addr: []byte("a")}, 8}, "06 16 0000 00000000000000000000000000000000 03 0161 08"},
		{Refused{"no"}, "06 18 02 6e6f"},
	} {
		if got := hex.EncodeToString(AppendMsg(nil, c.m)); got != strings.ReplaceAll(c.want, " ", "") {
			t.Errorf("%T: %s, want %s", c.m, got, c.want)
		}
	}
}

func TestParseRefuses(t *testing.T) {
	long := AppendMsg(nil, Refused{strings.Repeat("x", 2*maxText)})
	if m, err := ParseMsg(long); err != nil || len(m.(Refused).Reason) != maxText {
		t.Errorf("a sentence that is too long is clipped: %v", err)
	}
	for name, b := range map[string][]byte{
		"another version":       {1, 1, 0},
		"an unknown type":       {3, 200, 0},
		"type 0":                {3, 0, 0},
		"a slot out of range":   append([]byte{3, 11, 8}, 0xff, 0xff, 0x03, 1),
		"a list without items":  {3, 7, 8, 1, 1, 0xff, 0x07},
		"a set with 17 words":   append([]byte{3, 14, 8, 1, 2, 3, 4, 4, 5, 6, 17}, make([]byte, 200)...),
		"a set that ends in 0":  append([]byte{3, 14, 8, 1, 2, 3, 4, 4, 5, 6, 1}, make([]byte, 9)...),
		"a bool of 2":           {3, 12, 8, 1, 1, 2},
		"members out of order":  AppendMsg(nil, Stale{View{Members: []Member{{ID: ID{2, 1}}, {ID: ID{1, 1}}}}}),
		"a member in two slots": AppendMsg(nil, Stale{View{Members: []Member{{ID: ID{2, 1}}, {ID: ID{2, 2}}}}}),
		"a newcomer who stays":  AppendMsg(nil, commit{Value{Stay: SetOf(1), New: []Member{{ID: ID{1, 1}}}}}),
		"a capacity of 1025":    {3, 25, 1, 1, 0x81, 0x08, 0, 0},
	} {
		if m, err := ParseMsg(b); err == nil {
			t.Errorf("%s: parses as %+v", name, m)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, m := range samples() {
		f.Add(AppendMsg(nil, m))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := ParseMsg(b)
		if err != nil {
			return
		}
		c := AppendMsg(nil, m)
		n, err := ParseMsg(c)
		if err != nil || !reflect.DeepEqual(m, n) {
			t.Fatalf("%T is another after a second parse: %v", m, err)
		}
	})
}

// FuzzStep passes arbitrary messages from arbitrary senders to a machine. It must not panic, and its output must be bounded.
func FuzzStep(f *testing.F) {
	for _, m := range samples() {
		f.Add(AppendMsg(nil, m), uint8(1))
	}
	f.Fuzz(func(t *testing.T, b []byte, from uint8) {
		m, err := ParseMsg(b)
		if err != nil {
			return
		}
		x := testMachine(ID{0, 1}, 0, 0, 1, 1)
		for i := range 4 {
			es := x.Step(Time(i+2)*ms, Received{From: ID{int(from % 5), uint32(from%2) + 1}, Nonce: Nonce{from}, Msg: m})
			for _, e := range es {
				if c, ok := e.(Close); ok {
					x.Step(Time(i+2)*ms, Closed{Ballot: c.Ballot})
				}
			}
			x.Step(Time(i+1)*time100, Tick{})
		}
	})
}
