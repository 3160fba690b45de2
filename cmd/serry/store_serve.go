package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/admin"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/store"
)

const serveHelp = `Contribute memory, disks, or both to the pool, until Ctrl-C or SIGTERM (exit code 0). Memory is committed as it is used.
The objects on a disk are found again after a restart. The process follows restarts of the master.

A disk is a directory, or a block device such as an NVMe-oF namespace. --memory-file takes a DAX device, which is how Linux
presents CXL memory; no CXL hardware has run it. A plain file can stand in for either device. A device has one owner at a time.
A disk that cannot be opened is left out with a warning, and the pool's status shows it.

On the first signal the objects in its memory are copied to other clients or to a disk, for up to --grace: hard pins first,
then the most recently used. In a full pool it waits for half of that time for a replacement to join, and then evicts. A second
signal skips this. With --disk, what is still only in memory is then written there for up to 10 s, also if the master has
stopped. Objects without another copy are lost. If that may include hard pins, it says how many, and the exit code is 1.`

// serveFlags are the flags of serry store serve that are not in store.Config.
type serveFlags struct {
	*storeFlags
	grace      time.Duration
	metrics    string
	memoryFile string
	fileBytes  int64 // how much of memoryFile to use, or 0 for all
	disks      []string
	diskSizes  []int64 // none, one for all disks, or one for each
}

func (c *storeFlags) serveCommand() *cobra.Command {
	// Keep --memory out of c until serve runs, because the other subcommands share c and must contribute no memory.
	v, memory := &serveFlags{storeFlags: c}, int64(1<<30)
	cmd := &cobra.Command{
		Use: "serve", Short: "Contribute memory and disks to the pool", Long: serveHelp, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s := catchForServer()
			defer s.release()
			c.Memory = memory
			if v.memoryFile != "" {
				c.Memory = 0
				if cmd.Flags().Changed("memory") {
					v.fileBytes = memory
				}
			}
			if !cmd.Flags().Changed("timeout") {
				c.Timeout = time.Minute // A service manager may start the master later.
			}
			return storeExit(v.run(cmd, s), s)
		},
	}
	f := cmd.Flags()
	f.Var(sizeValue{&memory}, "memory", "memory to contribute, or 0 for none; with --memory-file, how much of it to use, and all of it unless given")
	f.StringVar(&v.memoryFile, "memory-file", "", "DAX `device` to contribute instead of this process's memory; its bytes are overwritten")
	f.StringArrayVar(&v.disks, "disk", nil, "`directory or device` to contribute as the SSD tier; may be repeated, or list several with commas")
	f.Var(sizesValue{&v.diskSizes}, "disk-size", "the most that a disk may hold; give it once for all disks, or once for each "+
		"(default: a whole device, or 90% of what a directory holds and has free)")
	f.BoolVar(&c.FormatDisk, "format", false, "format each device of --disk that is blank; one that holds anything else is refused")
	f.BoolVar(&c.TakeOver, "take-over", false, "replace a device's silent owner on another host; only after that process has ended")
	f.StringVar(&c.Name, "name", "", "name of the segments (default: this process's host:port)")
	f.StringSliceVar(&c.Listen, "listen", nil, "a host or an interface, with an optional :port, for each network path (default: the route to the master)")
	f.StringVar(&c.Links, "links", "", "auto, tcp or rdma (default: SERRY_LINKS)")
	f.StringVar(&c.Devices, "devices", "", "RDMA devices to use, or none (default: SERRY_RDMA_DEVICES)")
	durationFlag(f, &v.grace, "grace", 25*time.Second, "time to move the objects out of memory after a signal; 0 skips that. "+
		"Besides its bytes, each object takes about 20 µs of CPU time")
	f.StringVar(&v.metrics, "metrics", "off", "host:port of /metrics, /metrics/transfer and /healthz")
	return cmd
}

// resolve checks the flags.
func (v *serveFlags) resolve(warnings io.Writer) error {
	if len(v.disks) == 1 && v.disks[0] == "" {
		v.disks = nil
	}
	v.splitDisks(warnings)
	tiny := func(size int64) bool { return size > 0 && size < 64<<10 }
	switch {
	case slices.Contains(v.disks, ""):
		return &exitCode{exitUsage, errors.New("one --disk is empty; give each a directory or a device")}
	case v.Memory == 0 && len(v.disks) == 0 && v.memoryFile == "":
		return &exitCode{exitUsage, errors.New("there is nothing to contribute: give --memory or --disk")}
	case v.diskSize(0) != 0 && len(v.disks) == 0:
		return &exitCode{exitUsage, errors.New("--disk-size needs --disk")}
	case len(v.disks) > 1 && len(v.diskSizes) > 1 && len(v.diskSizes) != len(v.disks):
		return &exitCode{exitUsage, fmt.Errorf("%d --disk-size for %d --disk; give one size for all disks, or one for each", len(v.diskSizes), len(v.disks))}
	case v.FormatDisk && len(v.disks) == 0:
		return &exitCode{exitUsage, errors.New("--format needs --disk")}
	case tiny(v.Memory), slices.ContainsFunc(v.diskSizes, tiny):
		return &exitCode{exitUsage, errors.New("--memory and --disk-size need at least 64KiB; a number without a unit, such as 4 for 4GiB, is bytes")}
	case v.grace < 0:
		return &exitCode{exitUsage, fmt.Errorf("--grace %v: want a duration of 0 or more", v.grace)}
	}
	// Check all disks before any is formatted. A missing device in /dev is treated as a failed disk, not as a usage error.
	for _, disk := range v.disks {
		about, err := os.Stat(disk)
		if v.FormatDisk && (err == nil && about.IsDir() || err != nil && !strings.HasPrefix(disk, "/dev/")) {
			return &exitCode{exitUsage, fmt.Errorf("only a block device or an existing file can be formatted, and the disk is %q", disk)}
		}
	}
	if v.memoryFile != "" {
		if _, err := os.Stat(v.memoryFile); err != nil { // check before a disk is formatted and joins the pool
			return fmt.Errorf("--memory-file: %w; name a DAX device, or create a file of the wanted size with truncate", err)
		}
	}
	return nil
}

func (v *serveFlags) run(cmd *cobra.Command, s *signals) (err error) {
	if err := v.resolve(cmd.ErrOrStderr()); err != nil {
		return err
	}
	var web net.Listener
	if v.metrics != "off" {
		if web, err = listenFlag("--metrics", v.metrics); err != nil {
			return err
		}
		defer web.Close()
	}
	client, err := v.open(s.ctx)
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, client.Close())
		if errors.Is(err, store.ErrPinsLost) { // or it would pass for the effect of the signal
			err = &exitCode{exitFailed, err}
		}
	}()
	if err := v.mountDisks(s.ctx, client, cmd.ErrOrStderr()); err != nil {
		return err
	}
	if v.memoryFile != "" {
		if _, err := client.MountFile(s.ctx, v.memoryFile, v.fileBytes); err != nil {
			return err
		}
	}
	ended, metricsURL := make(chan error, 1), ""
	if web != nil {
		defer serveHTTP(web, admin.Owner(client, v.tls.files), time.Minute, ended).Close()
		metricsURL = httpURL(web, "/metrics")
	}
	v.announce(cmd.OutOrStdout(), client, metricsURL)
	select {
	case err := <-ended:
		return err
	case <-s.ctx.Done():
		v.drain(client, s, progress.On(cmd.ErrOrStderr()))
		return nil
	}
}

func (v *serveFlags) announce(out io.Writer, client *store.Client, metricsURL string) {
	sizes := map[bool]int64{}
	for _, segment := range client.Segments() {
		sizes[segment.Disk()] += segment.Size()
	}
	if v.json {
		_ = json.NewEncoder(out).Encode(map[string]any{"name": client.Name(), "memory": sizes[false], "disk": sizes[true], "metrics": metricsURL})
		return
	}
	fmt.Fprintf(out, "%s serves %s of memory and %s of disk\n", client.Name(), bytesize.Text(sizes[false]), bytesize.Text(sizes[true]))
	if metricsURL != "" {
		fmt.Fprintln(out, "metrics:", metricsURL)
	}
}

// drain moves the objects out of the client's memory, until the grace time ends or a second signal comes.
func (v *serveFlags) drain(client *store.Client, s *signals, line *progress.Line) {
	if v.grace == 0 || v.Memory == 0 && v.memoryFile == "" {
		return
	}
	line.Keep("serry: moving objects out of memory for up to %v; a second signal skips this", v.grace)
	ctx, cancel := context.WithTimeout(context.Background(), v.grace)
	defer cancel()
	done, begun := make(chan error, 1), time.Now()
	go func() { done <- client.DrainMemory(ctx) }()
	for again := s.again; ; {
		select {
		case <-again:
			cancel()
			again = nil
		case <-time.After(time.Second):
			line.Say("moving objects: %v of %v", time.Since(begun).Round(time.Second), v.grace)
		case err := <-done:
			line.Clear()
			if errors.Is(err, store.ErrUnavailable) && slices.ContainsFunc(client.Segments(), (*store.Segment).Disk) {
				line.Keep("serry: the master does not answer, so the objects in memory go to this owner's disks")
			} else if err != nil {
				line.Keep("serry: leaving before all objects were moved; those without another copy are lost: %v", err)
			}
			return
		}
	}
}
