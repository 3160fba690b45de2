package localaddr

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// External and real aliases need hosts of their own: bindings/python/tests/test_hosts.py covers them.

func TestTo(t *testing.T) {
	a, err := To("127.0.0.1:29500")
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1", a.String())
	_, err = To("127.0.0.1")
	require.Error(t, err)
}

func TestExplicitLoopbackIsNoAlias(t *testing.T) {
	for _, host := range []string{"", "localhost", "LOCALHOST.", "localhost.localdomain", "127.0.1.1", "::1"} {
		require.False(t, LoopbackAlias(host), host)
	}
}
