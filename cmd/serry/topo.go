package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/topology"
	"github.com/serry-project/serry/internal/hardware"
)

const devicesUsage = "comma-separated RDMA devices to use, in place of SERRY_RDMA_DEVICES"

func topoCommand() *cobra.Command {
	var asJSON, asSVG, asMooncake bool
	var devices, root string
	cmd := &cobra.Command{
		Use:   "topo",
		Short: "Show this host's NUMA nodes, GPUs and NICs, and the NICs chosen for each memory location",
		Long: `Show the paths between the GPUs, RDMA devices and NUMA nodes of this host, as nvidia-smi topo -m does, and which
devices serry prefers for each memory location, with the reason. SERRY_TOPOLOGY overrides that choice.

GPUs, NVLinks and PCIe switches have been tested only on generated sysfs trees and a mock of NVML.

Exit codes: 0 success, 1 a variable or the topology file cannot be used, 2 wrong command line.`,
		Example: "  serry topo\n  serry topo --svg > host.svg\n  serry topo --mooncake > topology.json",
		Args:    cobra.NoArgs,
		PreRunE: func(cmd *cobra.Command, _ []string) error { return checkFlagGroups(cmd) },
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			var report *topology.Report
			if root != "" {
				report, err = topology.GatherCopy(root)
			} else {
				report, err = topology.Gather(devices)
			}
			switch out := cmd.OutOrStdout(); {
			case err != nil:
				return err
			case asJSON:
				return printJSON(out, report)
			case asMooncake:
				for _, note := range report.Notes {
					fmt.Fprintln(cmd.ErrOrStderr(), "serry: note:", note)
				}
				return printJSON(out, hardware.MatrixOf(report.Choices))
			case asSVG:
				return report.WriteSVG(out)
			default:
				return report.WriteText(out)
			}
		},
	}
	f := cmd.Flags()
	f.BoolVar(&asJSON, "json", false, "print all details as JSON")
	f.BoolVar(&asSVG, "svg", false, "print an SVG image")
	f.BoolVar(&asMooncake, "mooncake", false, "print the choices as a topology file in Mooncake's format")
	f.StringVar(&devices, "devices", "", devicesUsage)
	f.StringVar(&root, "root", "", "read a copy of another host's /sys from `DIR`/sys")
	f.BoolP("matrix", "m", true, "print the matrix")
	_ = f.MarkHidden("matrix") // accepted for users who are used to nvidia-smi topo -m
	cmd.MarkFlagsMutuallyExclusive("json", "svg", "mooncake")
	cmd.MarkFlagsMutuallyExclusive("devices", "root")
	return cmd
}

// checkFlagGroups reports flags that exclude each other as a usage error, with exit code 2.
func checkFlagGroups(cmd *cobra.Command) error {
	if err := cmd.ValidateFlagGroups(); err != nil {
		return &exitCode{exitUsage, err}
	}
	return nil
}
