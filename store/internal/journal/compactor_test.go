package journal

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/serry-project/serry/internal/cluster/etcdclient"
)

// Older releases of etcd let any user compact, so the refusal is planted.
func TestRefusedCompactionNamesRoot(t *testing.T) {
	client, err := etcdclient.Open("etcd://127.0.0.1:1")
	require.NoError(t, err)
	defer client.Close()
	_, err = etcdclient.Do(t.Context(), client, func(context.Context, *clientv3.Client) (*clientv3.CompactResponse, error) {
		return nil, rpctypes.ErrPermissionDenied
	})
	require.ErrorContains(t, err, "grant-permission")
	err = explainRefusal(err)
	require.ErrorContains(t, err, "the role root")
	require.NotContains(t, err.Error(), "grant-permission")
	require.NoError(t, explainRefusal(nil))
}
