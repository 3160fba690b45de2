package store_test

import (
	"context"
	"fmt"
	"log"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

func Example() {
	ctx := context.Background()

	// Without Config.Master, this client also runs the master. It contributes 64 MiB.
	owner, err := store.Open(ctx, store.Config{Memory: 64 << 20})
	if err != nil {
		log.Fatal(err)
	}
	defer owner.Close()
	if err := owner.Put(ctx, "weights/layer.0", []byte("0123456789"), store.PutOptions{Pin: info.HardPin}); err != nil {
		log.Fatal(err)
	}

	// Another client, which could be in another process, reads a whole value and a range.
	reader, err := store.Open(ctx, store.Config{Master: owner.MasterAddr()})
	if err != nil {
		log.Fatal(err)
	}
	defer reader.Close()
	items := []store.Item{
		{Key: "weights/layer.0"},
		{Key: "weights/layer.0", Buffers: [][]byte{make([]byte, 3)}, Offsets: []int64{4}},
		{Key: "weights/layer.1"},
	}
	_ = reader.GetBatch(ctx, items) // each item has its own error
	for _, item := range items {
		fmt.Printf("%s %v\n", item.Buffers, item.Err)
	}
	// Output:
	// [0123456789] <nil>
	// [456] <nil>
	// [] no such key
}
