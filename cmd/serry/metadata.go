package main

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/metadata"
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
			host, port, err := net.SplitHostPort(listen)
			if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil {
				return &exitCode{exitUsage, fmt.Errorf("--listen %q: want host:port, [IPv6]:port or :port, with a port from 0 to 65535", listen)}
			}
			s := catch()
			defer s.release()
			l, err := net.Listen("tcp", listen)
			if errors.Is(err, syscall.EADDRINUSE) {
				return fmt.Errorf("port %s of %s is in use: stop the process that listens there, or choose another port", port, cmp.Or(host, "this host"))
			} else if err != nil {
				return err
			}
			if url := metadataURL(l.Addr().(*net.TCPAddr)); asJSON {
				_ = printJSON(cmd.OutOrStdout(), map[string]string{"url": url})
			} else {
				fmt.Fprintln(cmd.OutOrStdout(), url)
			}
			server := &http.Server{Handler: metadata.NewServer(), ReadTimeout: 30 * time.Second, WriteTimeout: time.Minute,
				IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10}
			failed := make(chan error, 1)
			go func() { failed <- server.Serve(l) }()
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

// metadataURL returns the URL at which other processes reach a server that listens on address.
func metadataURL(address *net.TCPAddr) string {
	host := address.IP.String()
	if name, err := os.Hostname(); err == nil && address.IP.IsUnspecified() {
		host = name
	}
	return "http://" + net.JoinHostPort(host, strconv.Itoa(address.Port)) + "/metadata"
}
