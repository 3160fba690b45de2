package experts

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOutdated(t *testing.T) {
	table := Table{"a": {{0}, {1, 2}}, "b": {{1}, {0}}, "short": {{0}}}
	require.Equal(t, []string{"a", "b", "short"}, Share{}.Outdated(table.Of(1)))
	loaded := Share{"a": {1, 2}, "b": {0, 1}, "short": {}, "closed": {3}}
	require.Equal(t, []string{"b"}, loaded.Outdated(table.Of(1)))
}

func FuzzParse(f *testing.F) {
	f.Add(Table{"a": {{0}, nil, {1, 2}}, "": nil}.Encode())
	f.Add(Answer{Member: true, Others: [][]byte{{1}}, Share: Share{"a": {4, 5}}}.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if table, err := ParseTable(b); err == nil {
			again, err := ParseTable(table.Encode())
			require.NoError(t, err)
			require.Equal(t, table, again)
		}
		if answer, err := ParseAnswer(b); err == nil {
			again, err := ParseAnswer(answer.Encode())
			require.NoError(t, err)
			require.Equal(t, answer, again)
		}
	})
}
