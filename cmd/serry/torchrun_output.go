package main

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// streamChoice is the value of torchrun's --redirects or --tee: for each local rank, a mask with bit 0 for stdout and bit 1 for
// stderr. The key allRanks stands for every rank.
type streamChoice map[int]int

const allRanks = -1

// parseStreamChoice reads a mask for all ranks, as in "3", or one for each listed rank, as in "0:1,1:2".
func parseStreamChoice(text string) (streamChoice, error) {
	choice := streamChoice{}
	if text == "" {
		return choice, nil
	}
	bad := errors.New("want 0 (none), 1 (stdout), 2 (stderr), 3 (both), or a list by local rank such as 0:1,1:2")
	for item := range strings.SplitSeq(text, ",") {
		rank := allRanks
		if before, after, listed := strings.Cut(item, ":"); listed {
			var err error
			rank, err = strconv.Atoi(strings.TrimSpace(before))
			if err != nil || rank < 0 {
				return nil, bad
			}
			item = after
		} else if item != text {
			return nil, bad
		}
		mask, err := strconv.Atoi(strings.TrimSpace(item))
		if err != nil || mask < 0 || mask > 3 {
			return nil, bad
		}
		if mask != 0 {
			choice[rank] = mask
		}
	}
	return choice, nil
}

func (c streamChoice) has(rank, stream int) bool { return (c[allRanks]|c[rank])&(1<<stream) != 0 }

// outputFlags are the flags with which torchrun chooses what the console shows.
type outputFlags struct{ redirects, tee, filter string }

// apply sets f.Hide, and returns warnings about the flags that cannot be obeyed.
func (o *outputFlags) apply(f *runFlags) (warnings []string, err error) {
	redirects, err := parseStreamChoice(o.redirects)
	if err != nil {
		return nil, fmt.Errorf("--redirects %s: %w", o.redirects, err)
	}
	tee, err := parseStreamChoice(o.tee)
	if err != nil {
		return nil, fmt.Errorf("--tee %s: %w", o.tee, err)
	}
	var shown []int
	for item := range strings.FieldsFuncSeq(o.filter, func(r rune) bool { return r == ',' || r == ' ' }) {
		rank, err := strconv.Atoi(item)
		if err != nil || rank < 0 || rank >= f.Ranks {
			return nil, fmt.Errorf("--local-ranks-filter %s: want a list of local ranks below %d, such as 0,1", o.filter, f.Ranks)
		}
		shown = append(shown, rank)
	}
	wantsFiles := len(redirects) > 0 || len(tee) > 0
	switch {
	case !f.tag && (wantsFiles || shown != nil || f.LogDir != ""):
		warnings = append(warnings, "--log-dir, --redirects, --tee and --local-ranks-filter do not affect the ranks' output with --tag=false")
	case wantsFiles && f.LogDir == "":
		warnings = append(warnings, "ignoring --redirects and --tee without --log-dir: output goes to the console, and no files are written")
		redirects = nil
	}
	f.Hide = func(rank, stream int) bool {
		return shown != nil && !slices.Contains(shown, rank) || redirects.has(rank, stream) && !tee.has(rank, stream)
	}
	return warnings, nil
}
