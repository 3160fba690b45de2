package tokenizer

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

// The pieces are those of Hugging Face's tokenizers 0.23.
func TestSplitFollowsTheirUnicode(t *testing.T) {
	const letters = `{"type": "Split", "behavior": "Isolated", "pattern": {"Regex": "\\p{Ll}+|\\p{L}+"}}`
	for _, c := range []struct{ stage, pieces string }{
		{letters, "A\u1c89b"}, // a letter since Unicode 16
		{letters, "A|\u088f|b"},
		{letters, "A|\U000323b0|b"},
		{letters, "a\u0295b"},
		{`{"type": "Digits"}`, "a|\U00011de0|b"}, // a digit since Unicode 17
	} {
		var file tokenizerFile
		config := `{"model": {"byte_fallback": true}, "pre_tokenizer": ` + c.stage + "}"
		require.NoError(t, json.Unmarshal([]byte(config), &file))
		var tok Tokenizer
		require.NoError(t, file.buildPreTokenizers(&tok))
		var got []string
		require.NoError(t, tok.splitters[0].split(strings.ReplaceAll(c.pieces, "|", ""), func(piece string) error {
			got = append(got, piece)
			return nil
		}))
		require.Equal(t, c.pieces, strings.Join(got, "|"))
	}
}

func TestStandInsHideEveryLaterCharacter(t *testing.T) {
	for r := range unicode.MaxRune {
		other := standIn(r)
		if utf8.ValidRune(r) && utf8.RuneLen(other) != utf8.RuneLen(r) {
			t.Fatalf("%U has another length than its stand-in %U", r, other)
		}
		if !unicode.Is(knownToPatterns, r) && unicode.IsGraphic(other) {
			t.Fatalf("%U is still taken for a character", r)
		}
	}
}

func TestNFCFollowsUnicode9(t *testing.T) {
	require.Equal(t, "\u00e9\u07fd\u0334\u00e9", nfc("e\u0301\u07fd\u0334e\u0301"))
	require.Equal(t, "\U00011935\U00011930", nfc("\U00011935\U00011930"))
}

func TestNFCOfManyMarks(t *testing.T) {
	marks := strings.Repeat("\u0301", 40)
	require.Equal(t, "\u1eb9"+marks+"\uac01", nfc("e"+marks+"\u0323\u1100\u1161\u11a8"))
}
