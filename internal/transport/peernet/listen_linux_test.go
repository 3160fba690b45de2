package peernet

import (
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMatchInterface(t *testing.T) {
	for _, spec := range []string{"lo", "=lo", "l", "nosuch,lo", "=nosuch,lo"} {
		ifi, err := matchInterface(spec)
		require.NoError(t, err, spec)
		require.NotNil(t, ifi, spec)
		require.Equal(t, "lo", ifi.Name, spec)
	}
	ifi, err := matchInterface("127.0.0.1")
	require.NoError(t, err)
	require.Nil(t, ifi, "a host, not an interface")
	_, err = matchInterface("=nosuch")
	require.ErrorContains(t, err, `"=nosuch"`)
	ifi, err = matchInterface("^nosuch")
	require.NoError(t, err)
	all, err := net.Interfaces()
	require.NoError(t, err)
	others := []string{"nosuch"}
	for _, other := range all {
		if _, err := interfaceAddr(&other); err == nil && other.Name != "lo" && other.Flags&net.FlagUp != 0 {
			require.NotEqual(t, "lo", ifi.Name, "loopback comes last")
			others = append(others, other.Name)
		}
	}
	ifi, err = matchInterface("^=" + strings.Join(others, ","))
	require.NoError(t, err)
	require.Equal(t, "lo", ifi.Name, "loopback is the last resort")
}
