package transfer_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// rankProgram is a rank that must use RDMA. Its arguments are the folder with its /sys, its rendezvous, its rank and the number of
// ranks. For each line "TAG all_reduce BYTES" or "TAG all_to_all BYTES" it runs that on ordinary memory, and prints the tag and the error.
func rankProgram(args []string, out io.Writer) error {
	sysfs.UseRoot(args[0])
	ctx, cancel := context.WithTimeout(context.Background(), 5*limit)
	defer cancel()
	store, err := rendezvous.OpenFile(ctx, args[1])
	if err != nil {
		return err
	}
	cfg := pg.Config{Store: store, Links: "rdma", HeartbeatLimit: time.Hour, Options: pg.Options{Timeout: limit}}
	cfg.Rank, _ = strconv.Atoi(args[2])
	cfg.Size, _ = strconv.Atoi(args[3])
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	defer w.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		bytes, _ := strconv.Atoi(words[2])
		fmt.Fprintln(out, words[0], runChecked(ctx, w, words[1], bytes/4))
	}
	return nil
}

// runChecked runs an all_reduce of n numbers, or an all_to_all with n for each rank.
func runChecked(ctx context.Context, w *pg.World, op string, n int) (err error) {
	size := w.Size()
	want := func(i int) int { return size*(size-1)/2 + size*(i%1000) }
	in := make([]float32, n)
	if op == "all_to_all" {
		in, want = make([]float32, n*size), func(i int) int { return i/n + (w.Rank()*n+i%n)%1000 }
	}
	for i := range in {
		in[i] = float32(w.Rank() + i%1000)
	}
	out, counts := make([]float32, len(in)), slices.Repeat([]int{n}, size)
	if op == "all_to_all" {
		_, err = w.AllToAll(ctx, pg.F32(out), pg.F32(in), counts, counts)
	} else {
		_, err = w.AllReduce(ctx, pg.F32(out), pg.F32(in), pg.Sum)
	}
	for i := 0; err == nil && i < len(out); i++ {
		if out[i] != float32(want(i)) {
			err = fmt.Errorf("element %d is %v, want %d", i, out[i], want(i))
		}
	}
	return err
}
