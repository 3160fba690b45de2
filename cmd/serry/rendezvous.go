package main

import (
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/localaddr"
	"github.com/serry-project/serry/rendezvous"
)

const rendezvousHelp = `Serve the store where ranks find each other, until Ctrl-C or SIGTERM (exit code 0). One port speaks serry's protocol
and that of torch's TCPStore. The store lives in memory. If you restart it at the same address, running worlds register
again.

serry run has a rendezvous built in. Use this command for ranks that you start another way, or to keep the rendezvous on
a host that runs no ranks. Give each rank RANK, WORLD_SIZE and:
  Go and C programs   SERRY_RENDEZVOUS=tcp://host:port
  torch programs      MASTER_ADDR, MASTER_PORT and TORCHELASTIC_USE_AGENT_STORE=True
Jobs that share a rendezvous each need their own TORCHELASTIC_RUN_ID. To replace a dead rank, start it the same way.

The store has no authentication. Listen only where trusted hosts can connect, and set SERRY_SECRET on the ranks.`

func rendezvousCommand() *cobra.Command {
	var listen string
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "rendezvous",
		Short: "Serve the store where ranks find each other",
		Long:  rendezvousHelp,
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			named, _, _ := net.SplitHostPort(listen)
			serve, alias := rendezvous.Listen, localaddr.LoopbackAlias(named)
			if alias {
				serve = rendezvous.ListenForHosts
			}
			s := catch()
			defer s.release()
			server, err := serve(s.ctx, listen, logger(cmd.ErrOrStderr()))
			if errors.Is(err, rendezvous.ErrBadURL) {
				return &exitCode{exitUsage, fmt.Errorf("--listen: %w", err)}
			}
			if err != nil {
				return err
			}
			host, port, _ := net.SplitHostPort(server.Addr())
			if alias {
				host = named
			} else if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() {
				if name, err := os.Hostname(); err == nil {
					host = name // other hosts cannot connect to the wildcard address
				}
			}
			url := "tcp://" + net.JoinHostPort(host, port)
			if asJSON {
				_ = printJSON(cmd.OutOrStdout(), map[string]string{"SERRY_RENDEZVOUS": url, "MASTER_ADDR": host, "MASTER_PORT": port})
			} else {
				fmt.Fprintf(cmd.OutOrStdout(), "SERRY_RENDEZVOUS=%s\nMASTER_ADDR=%s\nMASTER_PORT=%s\n", url, host, port)
			}
			<-s.ctx.Done()
			return server.Close()
		},
	}
	cmd.Flags().StringVar(&listen, "listen", "127.0.0.1:29500", "host:port to listen on; :port for all addresses, port 0 for a free port")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print the variables for the ranks as JSON")
	return cmd
}
