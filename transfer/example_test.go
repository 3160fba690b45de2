package transfer_test

import (
	"context"
	"fmt"
	"log"

	"github.com/serry-project/serry/transfer"
)

// A prefiller writes two KV blocks into a decoder's cache. The two engines would normally be in different processes.
func Example() {
	ctx := context.Background()

	decoder, err := transfer.Open(ctx, transfer.Config{})
	check(err)
	defer decoder.Close()
	cache := []byte("............")
	_, err = decoder.Register(cache, transfer.RegionOptions{Name: "kv", Listed: true})
	check(err)

	prefiller, err := transfer.Open(ctx, transfer.Config{Name: "prefill-0"})
	check(err)
	defer prefiller.Close()
	blocks := []byte("aaaabbbb")
	_, err = prefiller.Register(blocks, transfer.RegionOptions{})
	check(err)

	peer, err := prefiller.Connect(ctx, decoder.Addr())
	check(err)
	regions, err := peer.Regions(ctx)
	check(err)
	check(peer.Transfer(ctx, []transfer.Request{
		{Op: transfer.Write, Key: regions[0].Key, Offset: 8, Local: blocks[:4]},
		{Op: transfer.Write, Key: regions[0].Key, Offset: 0, Local: blocks[4:]},
	}, transfer.BatchOptions{Notification: []byte("request 17")}))

	n, err := decoder.Notification(ctx)
	check(err)
	fmt.Printf("%s from %s: %s\n", n.Message, n.From, cache)
	// Output: request 17 from prefill-0: bbbb....aaaa
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
