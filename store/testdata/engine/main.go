// Command engine is a transfer engine that TestUpgradeAndRollback builds against two releases. It prints its address. For each address
// on stdin it writes to that engine with a notification, and reads the bytes back.
package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/serry-project/serry/transfer"
)

const regionBytes = 8 << 20

func main() {
	engine, err := transfer.Open(context.Background(), transfer.Config{Listen: []string{"127.0.0.1:0"}, Links: os.Args[1]})
	check(err)
	shared, err := transfer.Alloc(regionBytes)
	check(err)
	for name, memory := range map[string][]byte{"shared": shared, "private": make([]byte, regionBytes)} {
		_, err = engine.Register(memory, transfer.RegionOptions{Name: name, Listed: true})
		check(err)
	}
	go func() {
		for {
			n, err := engine.Notification(context.Background())
			check(err)
			fmt.Println("notified", string(n.Message))
		}
	}()
	fmt.Println("ready", engine.Addr())
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		fmt.Println("did", exchange(engine, in.Text()))
	}
}

func exchange(engine *transfer.Engine, address string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	peer, err := engine.Connect(ctx, address)
	if err != nil {
		return err
	}
	regions, err := peer.Regions(ctx)
	if err != nil || len(regions) != 2 {
		return fmt.Errorf("%d regions: %w", len(regions), err)
	}
	local := make([]byte, 2*regionBytes)
	if _, err := engine.Register(local, transfer.RegionOptions{}); err != nil {
		return err
	}
	for _, region := range regions {
		for _, size := range []int{1, 100_000, regionBytes - 1} {
			sent, got := local[:size], local[regionBytes:][:size]
			_, _ = rand.Read(sent)
			err := errors.Join(
				peer.Transfer(ctx, []transfer.Request{{Op: transfer.Write, Key: region.Key, Offset: 1, Local: sent}},
					transfer.BatchOptions{Notification: []byte(engine.Addr())}),
				peer.Transfer(ctx, []transfer.Request{{Op: transfer.Read, Key: region.Key, Offset: 1, Local: got}}, transfer.BatchOptions{}))
			if err != nil || !bytes.Equal(sent, got) {
				return fmt.Errorf("%d bytes have not come back: %w", size, err)
			}
		}
	}
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
