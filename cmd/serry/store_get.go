package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/store"
)

// chunkBytes is about how much of a value get and put hold at a time.
const chunkBytes = 64 << 20

func (c *storeFlags) getCommand() *cobra.Command {
	return c.takesKeys(&cobra.Command{
		Use: "get KEY [FILE]", Short: "Write the value of a key to a file or to stdout",
		Long: "Write the value of a key to FILE, or to stdout. FILE is replaced only when the whole value has been read and verified.",
		Args: func(cmd *cobra.Command, args []string) error {
			if c.json && (len(args) == 1 || len(args) == 2 && isStdout(args[1])) {
				return errors.New("--json needs a FILE, because the value would go to stdout too")
			}
			return cobra.RangeArgs(1, 2)(cmd, args)
		},
		RunE: c.connected(func(ctx context.Context, cmd *cobra.Command, client *store.Client, args []string) error {
			items := []store.Item{{Key: args[0]}}
			if err := client.Lease(ctx, items); err != nil || items[0].Err != nil {
				return keyError(args[0], cmp.Or(items[0].Err, err))
			}
			defer items[0].Lease.Release()
			write := func(w io.Writer) error { return download(ctx, client, items[0], w, progress.On(cmd.ErrOrStderr())) }
			if len(args) == 1 || isStdout(args[1]) {
				return quietPipe(write(cmd.OutOrStdout()))
			}
			if err := replaceFile(args[1], write); err != nil || !c.json {
				return err
			}
			return printJSON(cmd.OutOrStdout(), map[string]any{"key_text": admin.KeyText(args[0]), "size": items[0].Size, "file": args[1]})
		}),
	}, 1)
}

// isStdout reports whether path is "-" or the same file as stdout. /dev/stdout must not be replaced, even if it leads to a regular file.
func isStdout(path string) bool {
	named, err1 := os.Stat(path)
	stdout, err2 := os.Stdout.Stat()
	return path == "-" || err1 == nil && err2 == nil && os.SameFile(named, stdout)
}

// download reads a leased object in chunks of whole stripes, because a checksum covers a stripe.
func download(ctx context.Context, client *store.Client, leased store.Item, w io.Writer, line *progress.Line) error {
	defer line.Clear()
	chunk := leased.Size
	if leased.Size > chunkBytes {
		if o, err := client.Stat(ctx, leased.Key); err == nil && o.Size == leased.Size && len(o.Copies) > 0 {
			var stripe int64
			for _, c := range o.Copies {
				stripe = max(stripe, c.Size)
			}
			chunk = max(1, chunkBytes/stripe) * stripe
		}
	}
	buf := make([]byte, chunk)
	for at := int64(0); at < leased.Size; at += chunk {
		part := buf[:min(chunk, leased.Size-at)]
		if err := client.GetBatch(ctx, []store.Item{{Key: leased.Key, Lease: leased.Lease, Buffers: [][]byte{part}, Offsets: []int64{at}}}); err != nil {
			return keyError(leased.Key, err)
		}
		if _, err := w.Write(part); err != nil {
			return err
		}
		if at+chunk < leased.Size {
			line.Say("read %s of %s", bytesize.Text(at+chunk), bytesize.Text(leased.Size))
		}
	}
	return nil
}

// replaceFile replaces a regular file atomically with what write produces. Devices and pipes are written directly.
func replaceFile(path string, write func(io.Writer) error) error {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	temporary, flag, mode := filepath.Join(filepath.Dir(path), ".serry-"+rand.Text()), os.O_CREATE|os.O_EXCL, os.FileMode(0o666)
	if old, err := os.Stat(path); err == nil && !old.Mode().IsRegular() {
		temporary, flag = path, 0
	} else if err == nil {
		mode = old.Mode().Perm()
	}
	f, err := os.OpenFile(temporary, os.O_WRONLY|flag, mode)
	if err != nil {
		return fmt.Errorf("cannot write %s: %w", path, errors.Unwrap(err))
	}
	err = errors.Join(write(f), f.Close())
	if temporary == path {
		return err
	}
	if err == nil {
		err = os.Rename(temporary, path)
	}
	if err != nil {
		_ = os.Remove(temporary)
	}
	return err
}
