package redact

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestURL(t *testing.T) {
	for in, want := range map[string]string{
		"":                                  "",
		"etcd://a:2379,b:2379/x?ttl=1h":     "etcd://a:2379,b:2379/x?ttl=1h",
		"etcd://root@a:2379":                "etcd://root@a:2379",
		"etcd://root:hunter2@a:2379/x":      "etcd://root:***@a:2379/x",
		"etcd://root:hu/nt?e@r2@a:2379":     "etcd://root:***@a:2379",
		"root:hunter2@a:2379":               "root:***@a:2379",
		"etcd://a?password=hunter2&user=me": "etcd://a?password=***&user=me",
		"etcd://a?password-file=/run/pw":    "etcd://a?password-file=/run/pw",
	} {
		require.Equal(t, want, URL(in))
	}
}

func FuzzURL(f *testing.F) {
	f.Add("a/b", "?c@")
	f.Fuzz(func(t *testing.T, before, after string) {
		if got := URL("etcd://root:" + before + "hunter2" + after + "@host:2379"); strings.Contains(got, "hunter2") {
			t.Fatal(got)
		}
	})
}
