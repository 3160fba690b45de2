package main

import (
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// addCommands adds commands under a heading of the parent's help. Headings and commands appear in the order in which they are added.
func addCommands(parent *cobra.Command, heading string, commands ...*cobra.Command) {
	parent.AddGroup(&cobra.Group{ID: heading, Title: heading + ":"})
	for _, c := range commands {
		c.GroupID = heading
	}
	parent.AddCommand(commands...)
}

// flagGroup is a heading in the help of a command, and the names of its flags, separated by spaces.
type flagGroup struct{ heading, names string }

// groupFlags makes the help of a command without subcommands list its flags under headings. Flags that no group names come last.
func groupFlags(cmd *cobra.Command, groups ...flagGroup) {
	cmd.SetUsageFunc(func(cmd *cobra.Command) error {
		sections := []string{"Usage:\n  " + cmd.UseLine() + "\n", "Examples:\n" + cmd.Example + "\n"}
		listed := map[string]bool{}
		add := func(heading string, names []string) {
			flags := pflag.NewFlagSet("", pflag.ContinueOnError)
			flags.SortFlags = false
			for _, name := range names {
				if !listed[name] {
					flags.AddFlag(cmd.Flags().Lookup(name))
					listed[name] = true
				}
			}
			sections = append(sections, heading+":\n"+flags.FlagUsages())
		}
		for _, g := range groups {
			add(g.heading, strings.Fields(g.names))
		}
		var all []string
		cmd.Flags().VisitAll(func(f *pflag.Flag) { all = append(all, f.Name) })
		add("Other flags", all)
		cmd.Print(strings.Join(sections, "\n"))
		return nil
	})
}
