package transfer

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func FuzzParseListing(f *testing.F) {
	f.Add(appendRegion(appendRegion(nil, RegionInfo{Name: "kv", Addr: 1, Size: 2}), RegionInfo{}))
	f.Fuzz(func(t *testing.T, b []byte) {
		list, err := parseListing(b)
		if err != nil {
			return
		}
		var again []byte
		for _, r := range list {
			again = appendRegion(again, r)
		}
		require.Equal(t, string(b), string(again))
	})
}

func TestServerOf(t *testing.T) {
	for url, want := range map[string]string{
		"": "", "http://h:8080/metadata": "h:8080", "etcd://u:p@a:1, b:2": "a:1", "http://[::1]/m": "[::1]:1", "h:2379": "h:2379",
	} {
		require.Equal(t, want, serverOf(url), url)
	}
}

func TestFullInboxRefuses(t *testing.T) {
	var x inbox
	n := Notification{Message: make([]byte, MaxNotification)}
	for range maxUnreadBytes / MaxNotification {
		require.NoError(t, x.add(n))
	}
	require.ErrorContains(t, x.add(n), "256 unread notifications")
	x.take()
	require.NoError(t, x.add(n))
}
