package main

import (
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/store"
)

func (c *storeFlags) removeCommand() *cobra.Command {
	var pattern string
	var all bool
	cmd := &cobra.Command{
		Use: "rm KEY... | --match PATTERN | --all", Short: "Remove keys, pinned or not",
		Long: "Remove keys, pinned or not. A key whose only replica is away is reported as not found, and is removed all the same.",
		Args: func(_ *cobra.Command, args []string) error {
			if keys, match := len(args) > 0, pattern != ""; keys && match || all == (keys || match) {
				return errors.New("give one of: keys, --match with a pattern, or --all")
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&pattern, "match", "", "remove the tenant's keys that contain a match of this regular expression, as ls lists them")
	cmd.Flags().BoolVar(&all, "all", false, "remove all keys of the tenant")
	cmd.RunE = c.connected(func(ctx context.Context, cmd *cobra.Command, client *store.Client, keys []string) (err error) {
		var removed int
		switch {
		case all:
			removed, err = client.RemoveAll(ctx, store.RemoveOptions{})
		case pattern != "":
			removed, err = client.RemoveMatching(ctx, pattern, store.RemoveOptions{})
		default:
			removed, err = removeKeys(ctx, client, keys)
		}
		switch {
		case err != nil && removed == 0:
		case c.json:
			_ = printJSON(cmd.OutOrStdout(), map[string]int{"removed": removed})
		default:
			fmt.Fprintln(cmd.OutOrStdout(), "removed", progress.Count(removed, "key"))
		}
		return err
	})
	return c.takesKeys(cmd, math.MaxInt)
}

// removeKeys removes keys, and returns the errors of all of them. The exit code is exitKey only if missing keys were the only errors.
func removeKeys(ctx context.Context, client *store.Client, keys []string) (removed int, err error) {
	items := make([]store.Item, len(keys))
	for i, key := range keys {
		items[i].Key = key
	}
	batchErr, failed := client.RemoveBatch(ctx, items, store.RemoveOptions{}), false
	for _, item := range items {
		if item.Err == nil {
			removed++
		}
		err, failed = errors.Join(err, keyError(item.Key, item.Err)), failed || item.Err != nil && !errors.Is(item.Err, store.ErrNotFound)
	}
	switch {
	case err == nil && batchErr != nil:
		return 0, batchErr
	case failed && ctx.Err() == nil:
		return removed, &exitCode{exitFailed, err}
	}
	return removed, err
}
