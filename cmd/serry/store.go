package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/store"
)

// exitKey is the exit code when a key is not found, or when a put finds that it exists.
const exitKey = 3

const storeHelp = `Contribute memory and disks to a KV store, and read, write and inspect its objects. Start its master first: serry master.

A key is any 1 to 4096 bytes. One that is not plain text is shown in double quotes with Go's escapes, and --quoted takes it
back in that form. If the master has a SERRY_SECRET, set the same one here.

Exit codes: 0 success, 1 failure, 2 wrong command line, 3 a key was not found, or a put found one.`

const storeExample = `  serry store serve --memory 8GiB --disk /mnt/nvme/serry &
  echo hello | serry store put greeting
  serry store get greeting
  serry store stat`

// storeFlags are the flags that all subcommands of serry store have.
type storeFlags struct {
	store.Config
	tls          tlsFlags
	json, quoted bool
}

func storeCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "store", Short: "Serve, read, write and inspect a KV store", Long: storeHelp, Example: storeExample}
	c, f := &storeFlags{}, cmd.PersistentFlags()
	f.StringVar(&c.Master, "master", "127.0.0.1:"+masterPort, "host:port of the master, or the etcd://host:2379 in which masters elect a leader")
	f.StringVar(&c.Cluster, "cluster", "", `name of the pool in that etcd (default "default", or "mooncake_cluster" if only that has records)`)
	f.StringVar(&c.Tenant, "tenant", "default", "namespace of the keys")
	durationFlag(f, &c.Timeout, "timeout", 10*time.Second, "how long to wait for the master, for space or for an owner")
	f.BoolVar(&c.json, "json", false, "print the result as JSON")
	c.tls.add(f)
	cmd.AddCommand(c.serveCommand(), c.listCommand(), c.getCommand(), c.putCommand(), c.removeCommand(), c.statCommand())
	return cmd
}

func (c *storeFlags) open(ctx context.Context) (_ *store.Client, err error) {
	if strings.TrimSpace(c.Master) == "" || c.Timeout <= 0 {
		return nil, &exitCode{exitUsage, errors.New("--master must name a master, and --timeout must be above 0")}
	}
	if c.TLS, err = c.tls.config(); err != nil {
		return nil, err
	}
	return store.Open(ctx, c.Config)
}

// storeAction is the body of a subcommand of serry store. A signal cancels ctx.
type storeAction func(ctx context.Context, cmd *cobra.Command, client *store.Client, args []string) error

// connected returns the RunE of a subcommand that needs a client.
func (c *storeFlags) connected(do storeAction) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		s := catch()
		defer s.release()
		client, err := c.open(s.ctx)
		if err != nil {
			return storeExit(err, s)
		}
		defer client.Close()
		return storeExit(do(s.ctx, cmd, client, args), s)
	}
}

// takesKeys adds --quoted to a subcommand whose first n arguments are keys, and checks and unquotes those before it connects.
func (c *storeFlags) takesKeys(cmd *cobra.Command, n int) *cobra.Command {
	cmd.Flags().BoolVar(&c.quoted, "quoted", false, "a KEY in double quotes has Go's escapes, as ls prints them")
	cmd.PreRunE = func(_ *cobra.Command, args []string) error {
		for i, key := range args[:min(n, len(args))] {
			if c.quoted && strings.HasPrefix(key, `"`) {
				var err error
				if args[i], err = strconv.Unquote(key); err != nil {
					return &exitCode{exitUsage, fmt.Errorf(`--quoted: %s is not a quoted key such as "a\x00b"`, admin.KeyText(key))}
				}
			}
			if len(args[i]) == 0 || len(args[i]) > store.MaxKey {
				return &exitCode{exitUsage, fmt.Errorf("the key has %d bytes; want 1 to %d", len(args[i]), store.MaxKey)}
			}
		}
		return nil
	}
	return cmd
}

// keyError prefixes an error with its key, unless the error already names it.
func keyError(key string, err error) error {
	if err == nil || strings.Contains(err.Error(), strconv.Quote(key)) {
		return err
	}
	return fmt.Errorf("%s: %w", admin.KeyText(key), err)
}
