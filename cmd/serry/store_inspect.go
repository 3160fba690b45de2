package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

// sortedKeys is how many objects ls collects and sorts at a time.
const sortedKeys = 100_000

func (c *storeFlags) listCommand() *cobra.Command {
	var long bool
	var limit uint64
	cmd := &cobra.Command{
		Use: "ls [PATTERN]", Short: "List the keys that contain a match of a regular expression", Args: cobra.MaximumNArgs(1),
		Long: "List the tenant's keys, or those that contain a match of a regular expression. Up to 100,000 keys are sorted.\n" +
			"With --json each object is one line.",
	}
	cmd.Flags().BoolVarP(&long, "long", "l", false, "also show the size in bytes, the number of replicas asked for, and the pin")
	cmd.Flags().Uint64Var(&limit, "limit", 0, "stop after so many keys; 0 for all")
	cmd.RunE = c.connected(func(ctx context.Context, cmd *cobra.Command, client *store.Client, args []string) (err error) {
		out, listed := bufio.NewWriter(cmd.OutOrStdout()), uint64(0)
		var batch []info.Object
		flush := func() error {
			slices.SortFunc(batch, func(a, b info.Object) int { return strings.Compare(a.Key, b.Key) })
			for _, o := range batch {
				switch {
				case c.json:
					_ = json.NewEncoder(out).Encode(admin.Show(o))
				case long:
					fmt.Fprintf(out, "%12d  %d  %-4s  %s\n", o.Size, o.Replicas, o.Pin, admin.KeyText(o.Key))
				default:
					fmt.Fprintln(out, admin.KeyText(o.Key))
				}
			}
			batch = batch[:0]
			return quietPipe(out.Flush())
		}
		for o, err := range client.List(ctx, strings.Join(args, "")) {
			if err != nil {
				return err
			}
			batch, listed = append(batch, o), listed+1
			if listed == limit {
				break
			}
			if len(batch) == sortedKeys {
				if err := flush(); err != nil {
					return err
				}
			}
		}
		return flush()
	})
	return cmd
}

// quietPipe turns the error of a closed pipe into the silent exit that SIGPIPE would cause.
func quietPipe(err error) error {
	if errors.Is(err, syscall.EPIPE) {
		return &exitCode{128 + int(syscall.SIGPIPE), nil}
	}
	return err
}

func (c *storeFlags) statCommand() *cobra.Command {
	return c.takesKeys(&cobra.Command{
		Use: "stat [KEY]", Short: "Describe the pool, or an object and its copies", Args: cobra.MaximumNArgs(1),
		RunE: c.connected(func(ctx context.Context, cmd *cobra.Command, client *store.Client, args []string) error {
			out := cmd.OutOrStdout()
			if len(args) == 0 {
				pool, err := client.Status(ctx)
				if err != nil {
					return err
				}
				if c.TLS != nil || keyfile.InEnvironment() {
					warnOfRefusals(ctx, cmd.ErrOrStderr(), client, &pool)
				}
				if c.json {
					return printJSON(out, pool)
				}
				return printPool(out, &pool)
			}
			o, err := client.Stat(ctx, args[0])
			switch {
			case err != nil:
				return keyError(args[0], err)
			case c.json:
				return printJSON(out, admin.Show(o))
			}
			return printObject(out, &o)
		}),
	}, 1)
}

// warnOfRefusals names the owners that refuse a new connection. The master cannot know of an owner's expired
// certificate or outdated secret, because their established connection goes on.
func warnOfRefusals(ctx context.Context, out io.Writer, client *store.Client, pool *info.Pool) {
	ctx, cancel := context.WithTimeout(ctx, peernet.HandshakeTime)
	defer cancel()
	problems, tried := make([]error, len(pool.Segments)), map[string]bool{"": true}
	var all sync.WaitGroup
	for i, s := range pool.Segments {
		if !tried[s.Address] {
			tried[s.Address] = true
			all.Go(func() { _, problems[i] = client.Engine().Connect(ctx, s.Address) })
		}
	}
	all.Wait()
	for i, err := range problems {
		if err != nil {
			fmt.Fprintf(out, "serry: new connections to the owner %s fail: %v\n", pool.Segments[i].Name, err)
		}
	}
}

func printObject(out io.Writer, o *info.Object) error {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(t, "key\t%s\ntenant\t%s\nsize\t%d (%s)\nversion\t%d\npin\t%s\nreplicas\t%d\n", admin.KeyText(o.Key), o.Tenant, o.Size,
		bytesize.Text(o.Size), o.Version, o.Pin, o.Replicas)
	fmt.Fprintln(t, "\nSEGMENT\tTIER\tADDRESS\tSTART\tSIZE\tCRC32C")
	for _, c := range o.Copies {
		fmt.Fprintf(t, "%s\t%s\t%s\t%d\t%d\t%08x\n", c.Segment, admin.Tier(c.Disk), c.Address, c.Start, c.Size, c.Checksum)
	}
	return t.Flush()
}

func percent[T int64 | uint64](part, whole T) string {
	if whole == 0 {
		return "-"
	}
	return fmt.Sprintf("%.1f%%", 100*float64(part)/float64(whole))
}

func printPool(out io.Writer, p *info.Pool) error {
	t, c := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0), &p.Counters
	memory, disk := admin.Tiers(p.Segments)
	gets := c.MemoryHits + c.DiskHits + c.Misses
	fmt.Fprintf(t, "master\t%s, %s for %v, %s\n", p.Address, p.Role, p.Uptime.Round(time.Second), progress.Count(p.Clients, "client"))
	if p.Role == "stale" {
		fmt.Fprintln(t, "\tits state is an older copy, so it serves nobody; its log says what to do")
	}
	if r := p.Recovery; r != nil {
		fmt.Fprintf(t, "\t%d of %d segments are mounted, and %d copies have been reported\n", r.Mounted, r.Segments, r.Copies)
	}
	for _, s := range p.Segments {
		if s.Error != "" {
			fmt.Fprintf(t, "\tthe disk %s of %s is failing: %s\n", admin.KeyText(s.Path), s.Name, admin.KeyText(s.Error))
		}
	}
	if p.StateError != "" {
		fmt.Fprintf(t, "\tit cannot write its state: %s\n", p.StateError)
	}
	for _, peer := range p.Refused {
		fmt.Fprintf(t, "\tit refuses %q on %q, which speaks version %d of the protocol\n", peer.Name, peer.Host, peer.Version)
	}
	fmt.Fprintf(t, "objects\t%d (%d soft pins, %d hard pins, %d short of replicas)\n", p.Objects, p.SoftPinned, p.HardPinned, p.UnderReplicated)
	fmt.Fprintf(t, "memory\t%s of %s\ndisk\t%s of %s\n", bytesize.Text(memory.Used), bytesize.Text(memory.Size), bytesize.Text(disk.Used), bytesize.Text(disk.Size))
	fmt.Fprintf(t, "gets\t%d (%d from memory, %d from a disk), hit rate %s\n", gets, c.MemoryHits, c.DiskHits, percent(gets-c.Misses, gets))
	fmt.Fprintf(t, "puts\t%d (%d refused)\nevictions\t%d from memory, %d from disks\n", c.Puts, c.PutsRefused, c.Evictions, c.DiskEvictions)
	if len(p.Segments) == 0 {
		fmt.Fprintln(t, "\nNo client contributes memory yet. Start one with: serry store serve")
	} else {
		fmt.Fprintln(t, "\nSEGMENT\tTIER\tSTATE\tADDRESS\tSIZE\tUSED\tCOPIES\tPATH")
	}
	slices.SortStableFunc(p.Segments, func(a, b info.Segment) int { return strings.Compare(a.Name, b.Name) })
	for _, s := range p.Segments {
		used, copies := percent(s.Used, s.Size), fmt.Sprint(s.Copies)
		if s.State == "away" { // the master does not know them
			used, copies = "-", "-"
		}
		if s.State == "away" && s.Error != "" {
			s.State = "failed"
		}
		fmt.Fprintf(t, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", cmp.Or(s.Name, s.ID), admin.Tier(s.Disk), s.State, cmp.Or(s.Address, "-"),
			bytesize.Text(s.Size), used, copies, admin.KeyText(cmp.Or(s.Path, "-")))
	}
	for i, tenant := range p.Tenants {
		if i == 0 {
			fmt.Fprintln(t, "\nTENANT\tOBJECTS\tMEMORY\tQUOTA")
		}
		quota := "none"
		if tenant.Quota > 0 {
			quota = bytesize.Text(tenant.Quota)
		}
		fmt.Fprintf(t, "%s\t%d\t%s\t%s\n", tenant.Name, tenant.Objects, bytesize.Text(tenant.Used), quota)
	}
	return t.Flush()
}
