package keyfile

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSyntaxIsNotAKey(t *testing.T) {
	for _, text := range []string{"keys:\nsecret", "---\nsecret", "a,b", "alice=secret", "bob:secret", "secret#bob", "[keys]", `"secret"`, "\xff\xfea\x00"} {
		_, err := parseKeys(text)
		require.Error(t, err, text)
	}
	keys, err := parseKeys("sk-a_b.c+/d==\n")
	require.NoError(t, err)
	require.True(t, keys.Has("sk-a_b.c+/d=="))
}

func FuzzKeys(f *testing.F) {
	for _, text := range []string{"", "# a\n", "a\rb", "\xff\xfea\x00", `"a"`, "a #b\nc"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		keys, err := parseKeys(text)
		require.False(t, keys.Has(""))
		require.Equal(t, err == nil, keys.All != nil && keys.Has(keys.All[0]))
	})
}
