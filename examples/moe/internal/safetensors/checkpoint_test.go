package safetensors

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func FuzzIndex(f *testing.F) {
	f.Add([]byte(`{"metadata":{"total_size":1},"weight_map":{"a":"model-00001-of-00002.safetensors"}}`))
	f.Add([]byte(`{"weight_map":{"a":"x/../../y","b":"/y"}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		shardOf, err := parseIndex(text)
		require.Equal(t, err == nil, len(shardOf) > 0)
		for _, shard := range shardOf {
			require.True(t, strings.HasPrefix(filepath.Join("/models/a", shard)+"/", "/models/a/"), shard)
		}
	})
}
