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
		Short: "Replay and explain a rank's membership event log",
		Long: `Each rank runs a state machine that agrees with the other ranks on who is a member. A tape is the log of that machine's
inputs and outputs. This command feeds the inputs to the state machine of this binary and checks that the outputs are
the same. It prints each event with its time since the process started, followed by the machine's response.

Every membership change starts a new epoch. A coordinator asks the other ranks to promise to follow its attempt. It then
proposes the next members and, for each group, the last operation that completes (the cut). Once a majority has accepted,
it announces the decision. Ranks on one host also publish their promises and votes in shared memory, so that a living
rank can vote for a dead one. Group 1 is the world group.

To record tapes, run a program with SERRY_TAPE=DIR. "serry chaos" also saves them, under --keep, when it finds a
violation.

Exit status: 1 if an output differs from the recorded one, or if a tape cannot be read.`,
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
					fmt.Fprintf(cmd.OutOrStdout(), "%s: the tape is empty: the process never joined a world, or could not write the file\n", file)
					continue
				}
				end := ""
				if r.Cut > 0 {
					end = fmt.Sprintf("; ignored the last %d bytes, a step that was only partly written when the process ended", r.Cut)
				}
				if r.Full {
					end = "; recording stopped there because the tape was full"
				}
				fmt.Fprintf(cmd.OutOrStdout(), "%s: rank %d (incarnation %d), up to epoch %d: %d steps replayed identically%s\n",
					file, r.Self.Slot, r.Self.Inc, r.Epoch, r.Steps, end)
			}
			return errors.Join(wrong...)
		},
	}
	cmd.Flags().BoolVarP(&quiet, "quiet", "q", false, "print only whether the replay matches")
	cmd.Flags().BoolVarP(&verbose, "verbose", "v", false, "also print all fields of each event")
	return cmd
}

// readTape reads a tape. The file may be something else of any size, so it checks the header first, and limits how much it reads.
func readTape(file string) ([]byte, error) {
	const most = 1 << 30 // a state machine records up to 64 MiB, and a process has only a few of them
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
		return head, nil // Replay reports the error
	}
	rest, err := io.ReadAll(io.LimitReader(f, most))
	if err == nil && len(rest) == most {
		err = fmt.Errorf("%s: too large to be a tape (the limit is 1 GiB)", file)
	}
	return append(head, rest...), err
}
