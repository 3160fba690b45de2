package main

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/cluster/metadata"
)

const metadataHelp = `Serve the names of transfer engines over HTTP, until Ctrl-C or SIGTERM (exit code 0). The command prints the URL to
give to each engine as its metadata server. Mooncake's engines can use the same server.

Engines that address each other by host and port need no server. The names live in memory: if you restart the server at
the same address, serry's engines publish theirs again within 5 seconds. The name of a dead engine expires after 30.

The server has no authentication. Listen only where trusted hosts can connect, and set SERRY_SECRET on the engines.`

func metadataCommand() *cobra.Command {
	var listen string
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "metadata",
		Short: "Serve the names of transfer engines over HTTP",
		Long:  metadataHelp,
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s := catch()
			defer s.release()
			l, err := listenFlag("--listen", listen)
			if err != nil {
				return err
			}
			if url := httpURL(l, "/metadata"); asJSON {
				_ = printJSON(cmd.OutOrStdout(), map[string]string{"url": url})
			} else {
				fmt.Fprintln(cmd.OutOrStdout(), url)
			}
			failed := make(chan error, 1)
			server := serveHTTP(l, metadata.NewServer(), time.Minute, failed)
			select {
			case err := <-failed:
				return err
			case <-s.ctx.Done():
				return server.Close()
			}
		},
	}
	cmd.Flags().StringVar(&listen, "listen", "127.0.0.1:8080", "host:port to listen on; :port for all addresses, port 0 for a free port")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print the URL as JSON")
	return cmd
}
