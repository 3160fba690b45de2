package bytesize

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	for text, want := range map[string][2]int64{
		"4096": {4096, 4096}, "100 bytes": {100, 100}, "64k": {64 << 10, 64 << 10}, "1Gi": {1 << 30, 1 << 30}, ".5g": {1 << 29, 1 << 29},
		"1\u00a0TiB\r": {1 << 40, 1 << 40}, "1GB": {1 << 30, 1e9}, " 2.3 gb ": {2469606195, 2.3e9},
	} {
		for i, read := range []func(string) (int64, bool){Parse, ParseSI} {
			got, ok := read(text)
			require.True(t, ok, text)
			require.Equal(t, want[i], got, text)
		}
	}
	for _, text := range []string{"", "xB", "GB", "-1G", "1.5", "1,024M", "1e3", "2 GBs", "9223372036854775807k", "99999999999.5T"} {
		_, ok := Parse(text)
		require.False(t, ok, text)
	}
}

func TestWrite(t *testing.T) {
	for n, want := range map[int64][2]string{
		0: {"0 B", "0"}, 1000: {"1000 B", "1000"}, 1024: {"1 KiB", "1KiB"}, 1536: {"1.5 KiB", "1536"}, 1e6: {"977 KiB", "1000000"},
		1023 << 10: {"1023 KiB", "1023KiB"}, 1280 << 10: {"1280 KiB", "1280KiB"}, 20000 << 20: {"19.5 GiB", "20000MiB"}, 5 << 30: {"5 GiB", "5GiB"}, 2 << 40: {"2 TiB", "2048GiB"},
	} {
		require.Equal(t, want, [2]string{Text(n), Exact(n)})
	}
}

func FuzzParse(f *testing.F) {
	f.Add("1.5 GiB")
	f.Add("9223372036854775808k")
	f.Fuzz(func(t *testing.T, text string) {
		if n, ok := Parse(text); ok {
			require.GreaterOrEqual(t, n, int64(0))
			back, _ := ParseSI(Exact(n))
			require.Equal(t, n, back)
		}
	})
}
