//go:build linux

package endpoint_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/transfer"
)

// flooder is a rank of world b that runs small collectives while it writes an endless batch to the other rank, on one endpoint. Its
// arguments are the rendezvous, its rank, and the IP address of the other.
func flooder(args []string, out io.Writer) error {
	ctx := context.Background()
	rank, _ := strconv.Atoi(args[1])
	e, err := endpoint.Open(ctx, endpoint.Config{Via: args[0]})
	if err != nil {
		return err
	}
	engine, err := transfer.Open(ctx, transfer.Config{Endpoint: e})
	if err != nil {
		return err
	}
	key, err := engine.Register(make([]byte, len(pattern)), transfer.RegionOptions{})
	if err != nil {
		return err
	}
	w, err := join(args[0], pg.Config{Name: "b", Rank: rank, Endpoint: e})
	if err != nil {
		return err
	}
	address, all := e.Addr(), make([]int64, 6)
	_, port, _ := net.SplitHostPort(address)
	number, _ := strconv.Atoi(port)
	copy(all[3*rank:], []int64{int64(number), int64(key.ID), int64(key.Secret)})
	if _, err := w.AllReduce(ctx, pg.I64(all), pg.I64(all), pg.Sum); err != nil {
		return err
	}
	theirs := all[3*(1-rank):]
	peer, err := engine.Connect(ctx, net.JoinHostPort(args[2], fmt.Sprint(theirs[0])))
	if err != nil {
		return err
	}
	write := transfer.Request{Op: transfer.Write, Key: transfer.Key{ID: uint64(theirs[1]), Secret: uint64(theirs[2])}, Local: pattern}
	batch, err := peer.Submit(slices.Repeat([]transfer.Request{write}, 100_000), transfer.BatchOptions{UnregisteredLocal: true})
	if err != nil {
		return err
	}
	times := make([]time.Duration, 200)
	for i := range times {
		start := time.Now()
		if res, err := w.AllReduce(ctx, pg.I64(all[:1]), pg.I64(all[:1]), pg.Max); err != nil || res.Epoch != 1 {
			return errors.Join(err, fmt.Errorf("all_reduce %d ended in epoch %d", i, res.Epoch))
		}
		times[i] = time.Since(start)
		time.Sleep(5 * time.Millisecond)
	}
	done, err := batch.Poll()
	slices.Sort(times)
	fmt.Fprintln(out, "batch", done, err, "- all_reduce: median", times[len(times)/2], "slowest", times[len(times)-1])
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// The batches would fill the link for hours.
func TestBulkTransfersDoNotStarveCollectives(t *testing.T) {
	network, err := harness.NewNetwork(2)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(network.Close)
	if err := network.Limit(100e6); err != nil {
		t.Skip(err)
	}
	hosts := network.Hosts
	at, err := harness.Start(t, "owner", "owner", []string{hosts[0].IP}, hosts[0].In()).Line("at ", patience)
	require.NoError(t, err)
	var ranks []*harness.Proc
	for i, h := range hosts {
		ranks = append(ranks, harness.Start(t, "rank", "flooder", []string{strings.Fields(at)[0], fmt.Sprint(i), hosts[1-i].IP}, h.In()))
	}
	for i, p := range ranks {
		line, err := p.Line("batch ", patience)
		require.NoError(t, err, p.Stderr())
		require.True(t, strings.HasPrefix(line, "false <nil>"), line)
		sent, err := hosts[i].Sent()
		require.NoError(t, err)
		require.Greater(t, sent, uint64(len(pattern)), "the batch did not move")
		t.Log(line, "with", sent, "bytes sent")
	}
}
