package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/drill"
	"github.com/serry-project/serry/internal/base/knob"
)

// exitUnprotected is the exit code of serry drill and serry status when streams would not survive their instance.
const exitUnprotected = 3

func drillCommand() *cobra.Command {
	var timeout time.Duration
	var asJSON bool
	var routes []string
	cmd := &cobra.Command{
		Use:   "drill URL",
		Short: "Prove that a running proxy continues the streams of each instance",
		Long: `Send short requests through the serry proxy at URL to each instance or decoder in turn: for its model and each
adapter, on each route, with and without streaming. Chats also get a tool call and a schema.
The proxy cuts the answers, as the death of their instance would. Report which instance has taken over and the
pause, or why none could and what to do. Tool calls and schemas must be valid; other tokens may differ.
A route or an instance that does not generate is skipped, and does not count as protected.

The drill kills nothing, touches no other request, and causes no alert, so it is safe in production. Behind a router, it
tests the engines that the router chooses.

It needs the proxy's SERRY_ADMIN_TOKEN, if that has one, and OPENAI_API_KEY if clients need a key.

Exit codes: 0 all streams are protected, 3 some are not, 1 no answer from the proxy, 2 wrong command line.`,
		Example: "  serry drill http://127.0.0.1:8000",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 {
				return errors.New("give the proxy's URL as the only argument, and separate --routes with commas")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			client, err := proxyClient(args[0], timeout)
			if err != nil {
				return err
			}
			if client.Routes, err = drill.ParseRoutes(routes); err != nil {
				return &exitCode{exitUsage, err}
			}
			report, err := client.Run(cmd.Context(), func(instance string) {
				fmt.Fprintf(cmd.ErrOrStderr(), "cutting answers of %s ...\n", instance)
			})
			if err != nil {
				return err
			}
			if asJSON {
				err = printJSON(cmd.OutOrStdout(), report)
			} else {
				report.Print(cmd.OutOrStdout())
			}
			if err == nil && !report.OK {
				return &exitCode{exitUnprotected, nil}
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&asJSON, "json", false, "print the report as JSON")
	cmd.Flags().StringSliceVar(&routes, "routes", nil, "drill only these `routes`, such as chat,completions (default: also responses, messages and generate)")
	durationFlag(cmd.Flags(), &timeout, "timeout", 3*time.Minute, "limit for each request")
	return cmd
}

func proxyClient(address string, timeout time.Duration) (*drill.Client, error) {
	url, err := drill.ParseURL(address)
	if timeout <= 0 {
		err = errors.New("--timeout must be above 0")
	}
	token, noToken := knob.AdminToken.Get()
	key, noKey := knob.OpenAIKey.Get()
	if err = errors.Join(err, noToken, noKey); err != nil {
		return nil, &exitCode{exitUsage, err}
	}
	return &drill.Client{URL: url, AdminToken: strings.TrimSpace(token), Key: strings.TrimSpace(key), Timeout: timeout}, nil
}

// proxyStatus is serry status for a proxy.
func proxyStatus(cmd *cobra.Command, address string, timeout time.Duration, asJSON bool) error {
	client, err := proxyClient(address, timeout)
	if err != nil {
		return err
	}
	rows, err := client.Instances(cmd.Context())
	if err != nil {
		return err
	}
	if asJSON {
		err = printJSON(cmd.OutOrStdout(), rows)
	} else {
		err = drill.PrintStatus(cmd.OutOrStdout(), rows)
	}
	if err == nil && !drill.Sound(rows) {
		return &exitCode{exitUnprotected, nil}
	}
	return err
}
