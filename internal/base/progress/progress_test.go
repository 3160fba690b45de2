package progress

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestElsewhere: what is no terminal gets whole lines and no control characters, now and then.
func TestElsewhere(t *testing.T) {
	var b bytes.Buffer
	l := On(&b)
	l.Say("%d of 9", 1)
	l.Say("%d of 9", 2)
	l.Keep("%d %% went wrong", 5)
	l.last = l.last.Add(-time.Minute)
	l.Say("%d of 9", 3)
	l.Clear()
	require.Equal(t, "1 of 9\n5 % went wrong\n3 of 9\n", b.String())
}

func TestTerminal(t *testing.T) {
	var b bytes.Buffer
	l := &Line{w: &b, again: "\r\x1b[K"}
	l.Say("%d of 9", 1)
	l.Keep("stays")
	l.Clear()
	require.Equal(t, "\r\x1b[K1 of 9\r\x1b[Kstays\n\r\x1b[K", b.String())
}

func TestSilent(t *testing.T) {
	l := On(nil)
	l.Say("a")
	l.Keep("b")
	l.Clear()
}

func TestCount(t *testing.T) {
	require.Equal(t, "1 host, 2 hosts, 0 processes", Count(1, "host")+", "+Count(int64(2), "host")+", "+Count(0, "process"))
}
