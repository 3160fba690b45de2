package launch

import (
	"context"
	"crypto/pbkdf2"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/rendezvous"
)

// commands warns when a node's launcher is restarted with a different command, in a job that has no run id. The new launcher may belong to
// another job, and would then mix its data with this job's. Different nodes may run different commands, so each command is compared only
// with the previous one of the same node. The other launchers do the comparing, because the rendezvous may have been restarted with the node.
//
//	<run>/N/command  digest of the command of node N
//	<run>/N/changed  the same digest, once another launcher has seen that it differs from the one before
//	<run>/commands   random; changes after each new digest
type commands struct {
	store rendezvous.Store
	cfg   *Config

	known   []string // the last digest seen of each node
	version string   // the value of <run>/commands when the digests were last read
	warned  bool     // this launcher has warned about its own command
}

// namedRun is published instead of a digest by a launcher that was given a run id.
const namedRun = "named"

func newCommands(store rendezvous.Store, cfg *Config) *commands {
	c := &commands{store: store, cfg: cfg, known: make([]string, cfg.Nodes)}
	c.known[cfg.Node] = namedRun
	if !cfg.named {
		c.known[cfg.Node] = digest(cfg.Command, cfg.RunID)
	}
	return c
}

// digest identifies a command. Anyone who reaches the rendezvous can read it, and a command line may hold a secret, so the digest
// is short and slow to compute.
func digest(command []string, salt string) string {
	const iterations, size = 10_000, 4
	key, err := pbkdf2.Key(sha256.New, strings.Join(command, "\x00"), []byte(salt), iterations, size)
	if err != nil { // in FIPS mode, which refuses short keys
		return namedRun
	}
	return hex.EncodeToString(key)
}

// watch compares the commands until ctx ends.
func (c *commands) watch(ctx context.Context) {
	for ctx.Err() == nil {
		pause := beatTime
		if slices.Contains(c.known, "") { // poll faster, since a node that is not known yet could be replaced unnoticed
			pause = 200 * time.Millisecond
		}
		sleep(ctx, pause)
		short, cancel := context.WithTimeout(ctx, storeTime)
		_ = c.exchange(short) // after an error, the next exchange repeats the missing steps
		cancel()
	}
}

// exchange publishes this launcher's digest if the store lacks it, reads those of the others, and logs changes.
func (c *commands) exchange(ctx context.Context) error {
	own := c.known[c.cfg.Node]
	stored, err := peek(ctx, c.store, commandKey(c.cfg.Node))
	if err == nil && (stored != own || c.version == "") {
		err = c.publish(ctx, own)
	}
	if err != nil || own == namedRun {
		return err
	}
	changed, err := peek(ctx, c.store, changedKey(c.cfg.Node))
	if err != nil {
		return err
	}
	if changed == own && !c.warned {
		c.warned = true
		c.cfg.Log.Warn("this node's command differs from that of its predecessor, whose job is still running on other nodes; " +
			"if this is another job, stop it and give each job its own --run-id")
	}
	return c.compare(ctx)
}

func (c *commands) publish(ctx context.Context, own string) error {
	// Clear the notice of a change: before the first exchange, it can only have been meant for a predecessor.
	if c.version == "" {
		if err := c.store.Set(ctx, changedKey(c.cfg.Node), []byte("no")); err != nil {
			return err
		}
	}
	if err := c.store.Set(ctx, commandKey(c.cfg.Node), []byte(own)); err != nil {
		return err
	}
	return c.store.Set(ctx, "commands", []byte(randomID()))
}

func (c *commands) compare(ctx context.Context) error {
	version, err := peek(ctx, c.store, "commands")
	if err != nil || version == c.version {
		return err
	}
	for node, before := range c.known {
		now, err := peek(ctx, c.store, commandKey(node))
		if err != nil {
			return err
		}
		if now == "" || node == c.cfg.Node {
			continue
		}
		if commandChanged(before, now) {
			if err := c.store.Set(ctx, changedKey(node), []byte(now)); err != nil {
				return err
			}
			c.cfg.Log.Warn(fmt.Sprintf("node %d came back with another command, and its ranks will join this job; "+
				"if they belong to another job, stop it and give each job its own --run-id", node))
		}
		c.known[node] = now
	}
	c.version = version
	return nil
}

// commandChanged reports whether two successive digests of a node deserve a warning.
func commandChanged(before, now string) bool {
	return before != "" && before != now && before != namedRun && now != namedRun
}

func commandKey(node int) string { return fmt.Sprintf("%d/command", node) }

func changedKey(node int) string { return fmt.Sprintf("%d/changed", node) }
