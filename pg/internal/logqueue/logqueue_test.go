package logqueue

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLineIsWrittenBeforeWriteReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		fmt.Fprintln(New(&out), "evicted")
		require.Equal(t, "evicted\n", out.String())
	})
}

func TestStalledReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, pipe := io.Pipe()
		w, begin := New(pipe), time.Now()
		var want strings.Builder
		for i := range 1 + maxLines + 5 {
			fmt.Fprintln(w, i)
			if i <= maxLines {
				fmt.Fprintln(&want, i)
			}
		}
		require.Equal(t, maxWait, time.Since(begin), "only the first line waits")
		want.WriteString("serry: dropped 5 log lines, because the log was not being read\n")
		got := make([]byte, want.Len())
		_, err := io.ReadFull(r, got)
		require.NoError(t, err)
		require.Equal(t, want.String(), string(got))
	})
}
