package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

func (c *storeFlags) putCommand() *cobra.Command {
	var options store.PutOptions
	cmd := &cobra.Command{
		Use: "put KEY [FILE]", Short: "Store a file or stdin under a key", Args: cobra.RangeArgs(1, 2),
		Long: "Store FILE, or stdin, under a key. An existing value stays as it is (exit code 3) unless --replace is given.\n" +
			"A file is sent in parts. Input from a pipe is first read into memory.",
	}
	f := cmd.Flags()
	f.BoolVar(&options.Replace, "replace", false, "replace an existing value")
	f.IntVar(&options.Replicas, "replicas", 0, "number of copies in memory (default: 1, or that of the replaced object)")
	f.IntVar(&options.DeviceReplicas, "device-replicas", 0, "number of copies on different block devices, written in the background")
	f.Func("pin", "`kind` of protection from eviction: none, soft or hard (default: none, or that of the replaced object)",
		func(text string) error { return options.Pin.UnmarshalText([]byte(text)) })
	durationFlag(f, &options.PinTime, "pin-time", 0, "how long a soft pin lasts after the last use; 0 for the master's default")
	f.StringSliceVar(&options.Preferred, "prefer", nil, "names of the segments to use first")
	cmd.RunE = c.connected(func(ctx context.Context, cmd *cobra.Command, client *store.Client, args []string) error {
		in := cmd.InOrStdin()
		if len(args) == 2 && args[1] != "-" {
			file, err := os.Open(args[1])
			if err != nil {
				return err
			}
			defer file.Close()
			in = file
		}
		size, err := putValue(ctx, client, args[0], in, options, progress.On(cmd.ErrOrStderr()))
		switch {
		case errors.Is(err, store.ErrExists):
			return fmt.Errorf("%w; --replace replaces it", keyError(args[0], err))
		case errors.Is(err, store.ErrTooLarge):
			return fmt.Errorf("%w; serry store stat shows the memory, and serry store serve adds some", keyError(args[0], err))
		case err != nil || !c.json:
			return keyError(args[0], err)
		}
		return printJSON(cmd.OutOrStdout(), map[string]any{"key_text": admin.KeyText(args[0]), "size": size})
	})
	return c.takesKeys(cmd, 1)
}

func putValue(ctx context.Context, client *store.Client, key string, in io.Reader, options store.PutOptions, line *progress.Line) (int64, error) {
	if file, ok := in.(*os.File); ok {
		stat, err := file.Stat()
		if at, unseekable := file.Seek(0, io.SeekCurrent); err == nil && unseekable == nil && stat.Mode().IsRegular() && stat.Size()-at > chunkBytes {
			return stat.Size() - at, upload(ctx, client, store.Item{Key: key, Size: stat.Size() - at}, file, options, line)
		}
	}
	pool, err := client.Status(ctx)
	if err != nil {
		return 0, err
	}
	value, err := readValue(ctx, in, &pool)
	if err != nil {
		return 0, err
	}
	return int64(len(value)), client.Put(ctx, key, value, options)
}

// readValue reads all of a stream, unless it exceeds the pool's memory. A signal ends the wait for a pipe or a terminal.
func readValue(ctx context.Context, in io.Reader, pool *info.Pool) ([]byte, error) {
	memory, _ := admin.Tiers(pool.Segments)
	limit := max(memory.Size, chunkBytes) // A master that is recovering does not know all memory yet.
	var value []byte
	done := make(chan error, 1)
	go func() {
		var err error
		value, err = io.ReadAll(io.LimitReader(in, limit+1))
		done <- err
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case err := <-done:
		switch {
		case err == nil && len(value) == 0:
			err = errors.New("the input is empty, and a value has at least one byte")
		case err == nil && int64(len(value)) > limit:
			err = fmt.Errorf("%w (%s)", store.ErrTooLarge, bytesize.Text(memory.Size))
		}
		return value, err
	}
}

func upload(ctx context.Context, client *store.Client, item store.Item, file *os.File, options store.PutOptions, line *progress.Line) error {
	defer line.Clear()
	items, size := []store.Item{item}, item.Size
	if err := client.Begin(ctx, items, options); err != nil {
		return err
	}
	buf := make([]byte, chunkBytes)
	for at := int64(0); at < size; at += chunkBytes {
		part := buf[:min(chunkBytes, size-at)]
		_, err := io.ReadFull(file, part)
		if err != nil {
			err = fmt.Errorf("reading %s: %w", file.Name(), err)
		} else {
			items[0].Buffers, items[0].Offsets = [][]byte{part}, []int64{at}
			err = client.Write(ctx, items)
		}
		if err != nil {
			_ = client.Abort(context.WithoutCancel(ctx), items)
			return err
		}
		line.Say("wrote %s of %s", bytesize.Text(at+int64(len(part))), bytesize.Text(size))
	}
	return client.Commit(ctx, items)
}
