package mesh

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"
)

// The processes of a failed host fall silent one after the other, and are logged in one line.
func TestSilentRanksOfAHostAreLoggedTogether(t *testing.T) {
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(&out, nil))
	var m silenceLog
	const every, limit = 100 * time.Millisecond, time.Second
	for i, name := range []string{"rank 4", "rank 5", "rank 6"} {
		now := limit + time.Duration(i)*30*time.Millisecond
		m.add(name, now, every)
		m.flush(log, now, limit, false)
	}
	if out.Len() > 0 {
		t.Errorf("too early: %s", &out)
	}
	m.flush(log, limit+every, limit, false)
	m.flush(log, limit+2*every, limit, false)
	m.add("rank 7", 3*limit, every)
	m.flush(log, 3*limit, limit, true)
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	if len(lines) != 2 || !strings.Contains(lines[0], `silent="rank 4, rank 5, rank 6" for=1s`) || !strings.Contains(lines[1], `"rank 7"`) {
		t.Errorf("%q", lines)
	}
}

// The interval is so long that only the test runs a round.
func TestNoHeartbeatAfterOtherFrames(t *testing.T) {
	a, _, ab, _ := pair(t, newRec(), newRec(), func(c *Config) {
		far()(c)
		c.HeartbeatEvery, c.HeartbeatLimit = time.Hour, 10*time.Hour
	})
	beats := func() bool {
		sent := make(chan bool)
		a.loop.do(func() {
			_, before := ab.base.Bytes()
			a.loop.heartbeat.beat(a.loop, ab, a.Now())
			_, after := ab.base.Bytes()
			sent <- after > before
		})
		return <-sent
	}
	beats()
	if !beats() {
		t.Error("an idle link got no heartbeat")
	}
	if err := ab.Send(frame(0, nil)); err != nil {
		t.Fatal(err)
	}
	if beats() || !beats() {
		t.Error("a frame must replace exactly one heartbeat")
	}
}

func TestALinkBeatsForItsShorterLimit(t *testing.T) {
	patient := &Config{HeartbeatEvery: 5 * time.Second, HeartbeatLimit: time.Minute}
	got := beatsWith(patient, &Address{HeartbeatEvery: 20 * time.Millisecond, HeartbeatLimit: time.Second})
	if want := (beats{out: 100 * time.Millisecond, in: 20 * time.Millisecond, limit: time.Second}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
	got = beatsWith(patient, &Address{HeartbeatEvery: time.Second, HeartbeatLimit: time.Hour})
	if want := (beats{out: 5 * time.Second, in: time.Second, limit: time.Minute}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
}
