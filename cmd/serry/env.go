package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/redact"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/rendezvous"
)

// variable describes one environment variable in the output of serry env.
type variable struct {
	Name    string   `json:"name"`
	Group   string   `json:"group"`
	Aliases []string `json:"aliases,omitempty"`
	Type    string   `json:"type"`
	Allowed string   `json:"allowed,omitempty"`
	Default string   `json:"default"`
	Value   string   `json:"value"`
	From    string   `json:"from,omitempty"` // the variable that supplied the value, or empty for the default
	Doc     string   `json:"doc"`
	Error   string   `json:"error,omitempty"`
}

func envCommand() *cobra.Command {
	var asJSON, all bool
	cmd := &cobra.Command{
		Use:   "env",
		Short: "List the environment variables that serry reads, with their values",
		Long: `List the environment variables that serry reads, with their current values and what they do. Secrets are masked.

The exit code is 1 if a rank could not start with these values. An unknown SERRY_ variable causes only a warning; names
that start with SERRY_TEST_ or SERRY_HARNESS_ are reserved for tests. The rendezvous is not contacted.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			bad := checkEnv()
			vs := variables(all, bad)
			var err error
			if asJSON {
				e := json.NewEncoder(cmd.OutOrStdout())
				e.SetIndent("", "  ")
				err = e.Encode(vs)
			} else {
				err = table(cmd.OutOrStdout(), vs)
			}
			for _, line := range knob.Warnings() {
				fmt.Fprintln(cmd.ErrOrStderr(), "serry: warning:", line)
			}
			if err == nil && len(bad) > 0 {
				err = errors.Join(bad...)
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&asJSON, "json", false, "print a JSON array")
	cmd.Flags().BoolVar(&all, "all", false, "also list unset variables that launchers normally set")
	return cmd
}

// variables returns the variables to list, each with its error from bad, if it has one.
func variables(all bool, bad []error) (vs []variable) {
	for _, s := range knob.List() {
		if !all && !strings.HasPrefix(s.Name, "SERRY_") && s.Name != knob.ElasticRunID.Name() && s.From == "" {
			continue // skip the unset variables that only a launcher would set
		}
		v := variable{Name: s.Name, Aliases: s.Aliases, Type: s.Type, Allowed: s.Allowed, Default: s.Default, Value: s.Value, From: s.From, Doc: s.Doc}
		for _, err := range bad {
			var k *knob.Error
			var e *rendezvous.EnvError
			if errors.As(err, &k) && (k.Name == s.Name || k.Name == s.From) || errors.As(err, &e) && e.Name == s.Name {
				v.Error = err.Error()
			}
		}
		vs = append(vs, v)
	}
	sortIntoGroups(vs)
	return vs
}

const (
	envWidth  = 100
	envIndent = "    "
	envHeader = "Environment variables that serry reads. Sizes take K, M, G or T (also Ki or KiB), all powers of 1024. " +
		"Durations take ms, s, m or h; a bare number is seconds."
)

func table(out io.Writer, vs []variable) error {
	var b strings.Builder
	wrap(&b, "", envHeader)
	for i, v := range vs {
		if i == 0 || v.Group != vs[i-1].Group {
			fmt.Fprintf(&b, "\n# %s\n", v.Group)
		}
		switch {
		case v.From == v.Name:
			fmt.Fprintf(&b, "\n%s=%s (set)\n", v.Name, v.Value)
		case v.From != "":
			fmt.Fprintf(&b, "\n%s=%s (from %s)\n", v.Name, v.Value, v.From)
		case v.Value != "":
			fmt.Fprintf(&b, "\n%s=%s (default)\n", v.Name, v.Value)
		default:
			fmt.Fprintf(&b, "\n%s (not set)\n", v.Name)
		}
		wrap(&b, envIndent, v.Doc)
		if v.Type != "string" && v.Type != "list" {
			wrap(&b, envIndent, "Values: "+v.Allowed+".")
		}
		if len(v.Aliases) > 0 {
			wrap(&b, envIndent, "Falls back to "+strings.Join(v.Aliases, ", then ")+".")
		}
	}
	_, err := io.WriteString(out, b.String())
	return err
}

// wrap writes text as indented lines of at most envWidth columns.
func wrap(b *strings.Builder, indent, text string) {
	line := ""
	for word := range strings.FieldsSeq(text) {
		if line != "" && len(indent)+len(line)+1+len(word) > envWidth {
			b.WriteString(indent + line + "\n")
			line = ""
		}
		line = strings.TrimPrefix(line+" "+word, " ")
	}
	b.WriteString(indent + line + "\n")
}

// checkEnv returns the errors that pg.FromEnv and pg.Join would find in the environment without contacting a peer.
func checkEnv() []error {
	bad := knob.Check()
	if len(bad) > 0 { // the checks below would report the same errors again
		return bad
	}
	wrong := func(name, value, want string) {
		bad = append(bad, &knob.Error{Name: name, Value: value, Allowed: want})
	}
	if err := keyfile.Check(); err != nil {
		bad = append(bad, err)
	}
	if err := rendezvous.CheckEnv(knob.Getenv); err != nil {
		bad = append(bad, err)
	}
	size, _ := knob.WorldSize.Get()
	if size > slots.Max {
		wrong(knob.WorldSize.Name(), fmt.Sprint(size), fmt.Sprintf("at most %d ranks", slots.Max))
		return bad
	}
	depth, _ := knob.Depth.Get()
	shm, _ := knob.ShmBytes.Get()
	if need := defaultShmBytes(size, depth); shm > 0 && need > shm {
		wrong(knob.ShmBytes.Name(), bytesize.Exact(shm), fmt.Sprintf("at least %s for %s=%d and the default staging buffers",
			bytesize.Exact((need+1<<20-1)>>20<<20), knob.Depth.Name(), depth))
	}
	if dir, _ := knob.SocketDir.Get(); dir != "" {
		if st, err := os.Stat(dir); err != nil || !st.IsDir() {
			wrong(knob.SocketDir.Name(), dir, "an existing directory")
		}
	}
	if name, _ := knob.SocketIfname.Get(); name != "" {
		if err := peernet.CheckListen(name); err != nil {
			wrong(knob.SocketIfname.Name(), name, fmt.Sprintf("an interface or address of this host (%v)", err))
		}
	}
	peers, _ := knob.Peers.Get()
	for _, p := range peers {
		if !strings.HasPrefix(p, invitation) {
			wrong(knob.Peers.Name(), redact.Mask, fmt.Sprintf("invitations (World.Invite), which start with %q", invitation))
		}
	}
	return bad
}

// These repeat constants and defaults of package pg. A test checks that they match.
const (
	invitation  = "serry1:"
	worldSlot   = 1 << 20
	worldBeside = 64 << 10
)

// defaultShmBytes returns the bytes of shared memory that a world of this size needs with the default staging buffers.
func defaultShmBytes(size, depth int) int64 {
	return int64(collectives.Shape{Size: max(size, 1), SlotBytes: worldSlot, Depth: depth, Lanes: 1}.Bytes()) + worldBeside
}
