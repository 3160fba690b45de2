package pg

import (
	"context"
	"fmt"
	"io"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// endProgram computes a little, runs one last operation, and exits in one of the usual ways.
func endProgram(args []string, out io.Writer) error {
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	dir, links, how := args[0], args[3], args[5]
	rank, _ := strconv.Atoi(args[1])
	size, _ := strconv.Atoi(args[2])
	mode, _ := strconv.Atoi(args[4])
	st, err := rendezvous.Open(ctx, "file://"+dir)
	if err != nil {
		return err
	}
	w, err := Join(ctx, Config{Rank: rank, Size: size, Store: st, Links: links, Options: Options{Mode: Mode(mode)}})
	if err != nil {
		return err
	}
	for range 3 {
		if got, _, err := sum64(w.Group, ctx, 1); err != nil || got != int64(size) {
			return fmt.Errorf("all_reduce: %d %w", got, err)
		}
	}
	if _, err := w.Barrier(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	if size == 3 { // the ranks exit one after the other
		time.Sleep(time.Duration(rank) * 3 * time.Millisecond)
	}
	begin := time.Now()
	switch how {
	case "leave":
		err = w.Leave(ctx)
	case "close":
		err = w.Close()
	case "exit":
	}
	if err != nil {
		return fmt.Errorf("%s: %w", how, err)
	}
	fmt.Fprintf(out, "took %d\n", time.Since(begin).Milliseconds())
	os.Exit(0)
	return nil
}

// Programs that exit right after their last operation do so promptly, and do not see each other as lost. Without Leave, that holds only
// over shared memory. Over sockets, data that the last operation needs may be lost with its process.
func TestOrdinaryEnds(t *testing.T) {
	long.Slow(t)
	for _, how := range []string{"leave", "close", "exit"} {
		for _, l := range []string{"auto", "tcp"} {
			for _, mode := range []Mode{Continue, Raise} {
				if l == "tcp" && how != "leave" {
					continue
				}
				t.Run(fmt.Sprintf("%s/%s/%v", how, l, mode), func(t *testing.T) {
					least := 1 << 30
					for k := range sized(2, 6) {
						size := 2 + k%3
						dir := t.TempDir()
						ps := make([]*harness.Proc, size)
						for r := range ps {
							ps[r] = harness.Start(t, fmt.Sprintf("rank %d", r), "end", []string{dir, strconv.Itoa(r), strconv.Itoa(size), l, strconv.Itoa(int(mode)), how})
						}
						most := 0
						for _, p := range ps {
							_, err := p.Wait(60 * time.Second)
							require.NoError(t, err)
							require.Empty(t, p.Stderr())
							var ms int
							require.Len(t, p.Lines(), 1)
							_, err = fmt.Sscanf(p.Lines()[0], "took %d", &ms)
							require.NoError(t, err)
							most = max(most, ms)
						}
						least = min(least, most)
					}
					require.Less(t, least, 200, "no deadline has to pass")
				})
			}
		}
	}
}

// A message arrives even if its sender leaves at once, whether the receive is posted before or after that.
func TestLeaveAfterASend(t *testing.T) {
	for _, mode := range []Mode{Continue, Raise} {
		t.Run(mode.String(), func(t *testing.T) {
			links(t, func(t *testing.T, cfg Config) {
				cfg.Options.Mode = mode
				for _, early := range []bool{true, false} {
					ws := worlds(t, 3, cfg)
					ctx := within(t, 30*time.Second)
					b := make([]byte, 3*Window)
					all(t, ws, func(w *World) error {
						switch w.Rank() {
						case 0: // rank 0 leads the view change, and learns that the sender has left before rank 1 has all its data
							return nil
						case 2:
							b := make([]byte, len(b))
							b[len(b)-1] = 7
							if _, err := w.StartSend(U8(b), 1, 1); err != nil {
								return err
							}
							return w.Leave(ctx)
						}
						if !early {
							time.Sleep(100 * time.Millisecond)
						}
						return w.Recv(ctx, U8(b), 2, 1)
					})
					require.EqualValues(t, 7, b[len(b)-1])
				}
			})
		})
	}
}
