package rendezvous_test

import (
	"context"
	"errors"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/rendezvous"
)

// A pod's name resolves only a moment after the pod has started, and its server must start nevertheless.
func TestListenBeforeNameResolves(t *testing.T) {
	before := net.DefaultResolver
	defer func() { net.DefaultResolver = before }()
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		return nil, errors.New("this test sends no query")
	}}
	const addr = "pod-0.job.invalid:0"
	_, err := rendezvous.Listen(t.Context(), addr, nil)
	require.Error(t, err, "on one host, a wrong name stays an error")

	server, err := rendezvous.ListenForHosts(t.Context(), addr, nil)
	require.NoError(t, err)
	require.NoError(t, server.Close())
}
