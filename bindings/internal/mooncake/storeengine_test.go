package mooncake

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFirstServer(t *testing.T) {
	for master, want := range map[string]string{
		"node:1":                        "node:1",
		"node":                          "node:50051",
		"[::1]":                         "[::1]:50051",
		"etcd://a:2379,b:2379":          "a:2379",
		"etcd://me:p@ss@a:2379/?user=@": "a:2379",
	} {
		require.Equal(t, want, firstServer(master), master)
	}
}
