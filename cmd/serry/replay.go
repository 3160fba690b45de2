package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/fault"
)

func replayCommand() *cobra.Command {
	var quiet, verbose bool
	cmd := &cobra.Command{
		Use:   "replay TAPE...",
		Short: "Run what a process's machine of membership was given again, and say it in words",
		Long: `Each process has a machine that decides, with those of the others, who is a member. A tape has all that it was given and
all that it answered. This runs tapes through the machine of this serry, and wants the same answers again. It prints each
event, with the time since the process began, and below it what the machine did.

The members change from epoch to epoch. To end one, a rank makes an attempt: the others promise to follow it, it proposes
who goes on and up to which operation each group is complete (its cut), they accept, and it tells all what was decided.
Ranks of one host also show each other in shared memory what they have promised and accepted, so that the living can vote
for the dead. Group 1 is that of all ranks.

Tapes are written by programs that run with SERRY_TAPE=DIR, and by serry chaos, which keeps them (--keep) when a promise
was not kept.

The exit code is 1 if a step gives something else than it did, or a tape cannot be read.`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, files []string) error {
			var wrong []error
			for _, file := range files {
				b, err := readTape(file)
				if err != nil {
					wrong = append(wrong, err)
					continue
				}
				out := bufio.NewWriter(cmd.OutOrStdout())
				say := func(line, fields string) {
					if line != "" {
						fmt.Fprintln(out, line)
					}
					if verbose && fields != "" {
						fmt.Fprintf(out, "        %s\n", fields)
					}
				}
				if quiet {
					say = nil
				} else {
					fmt.Fprintf(out, "%s:\n", file)
				}
				r, err := fault.Replay(b, say)
				if failed := out.Flush(); failed != nil {
					return failed
				}
				switch {
				case err != nil:
					wrong = append(wrong, fmt.Errorf("%s: %w", file, err))
					continue
				case r.Differs != "":
					wrong = append(wrong, fmt.Errorf("%s: %s", file, r.Differs))
				}
				if r.Steps == 0 && r.Differs == "" && !r.Full {
					fmt.Fprintf(cmd.OutOrStdout(), "%s: no step is on it: the process was in no world, or could not write\n", file)
					continue
				}
				end := ""
				if r.Cut > 0 {
					end = fmt.Sprintf("; the last %d bytes are of a step that was being written when the process ended", r.Cut)
				}
				if r.Full {
					end = "; then the tape was full"
				}
				fmt.Fprintf(cmd.OutOrStdout(), "%s: rank %d (incarnation %d), up to epoch %d: %d steps give the same again%s\n",
					file, r.Self.Slot, r.Self.Inc, r.Epoch, r.Steps, end)
			}
			return errors.Join(wrong...)
		},
	}
	cmd.Flags().BoolVarP(&quiet, "quiet", "q", false, "only whether the steps give the same again")
	cmd.Flags().BoolVarP(&verbose, "verbose", "v", false, "also all fields of what happened")
	return cmd
}

// readTape reads a file that may be anything, and as large.
func readTape(file string) ([]byte, error) {
	const most = 1 << 30 // a machine writes 64 MiB, and a process has few of them
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	head := make([]byte, 64)
	n, err := io.ReadFull(f, head)
	if err != nil {
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return head[:n], nil
		}
		return nil, err
	}
	if !fault.IsTape(head) {
		return head, nil // Replay says what is wrong
	}
	rest, err := io.ReadAll(io.LimitReader(f, most))
	if err == nil && len(rest) == most {
		err = fmt.Errorf("%s: this is larger than any tape", file)
	}
	return append(head, rest...), err
}
