package keyfile

import (
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"unicode"
)

// Keys holds the API keys of one file.
type Keys struct {
	All    []string
	hashes [][sha256.Size]byte // hashed, so that a comparison takes the same time for keys of any length
}

// APIKeys follows a file that has one key on each line. It may have empty lines, and comments that begin with #.
func APIKeys(path string, log *slog.Logger) (*File[Keys], error) {
	read := source(path)
	return open(path, log, func(earlier Keys) (Keys, error) {
		text, err := read()
		if err != nil {
			return earlier, err
		}
		keys, err := parseKeys(text)
		if err != nil {
			if earlier.All != nil {
				err = fmt.Errorf("%w; clients' keys that it has commented out are revoked all the same", err)
			}
			return earlier.withoutCommented(text), fmt.Errorf("%s: %w", path, err)
		}
		return keys, nil
	})
}

// withoutCommented revokes the keys that are commented out in an invalid file. A file becomes invalid, for example,
// when its last key is commented out. All other keys stay valid, because the file may be half written.
func (k Keys) withoutCommented(text string) Keys {
	k.hashes = slices.Clone(k.hashes)
	for line := range strings.Lines(lineEnds.Replace(text)) {
		comment, isComment := strings.CutPrefix(strings.TrimSpace(line), "#")
		if words := strings.Fields(strings.TrimLeft(comment, "#")); isComment && len(words) > 0 {
			revoked := sha256.Sum256([]byte(words[0]))
			k.hashes = slices.DeleteFunc(k.hashes, func(hash [sha256.Size]byte) bool { return hash == revoked })
		}
	}
	return k
}

var errNotText = errors.New("the file is UTF-16 or binary: save it as UTF-8")

// parseKeys parses a key file. Its errors never quote a line, which could hold a key.
func parseKeys(text string) (keys Keys, err error) {
	if strings.Contains(text, "\x00") {
		return Keys{}, errNotText
	}
	for i, line := range strings.Split(lineEnds.Replace(text), "\n") {
		words := strings.Fields(line)
		if len(words) == 0 || words[0][0] == '#' {
			continue
		}
		key := words[0]
		if len(words) > 1 && words[1][0] != '#' || !plausibleKey(key) {
			return Keys{}, fmt.Errorf("line %d is not a key: write one key per line, without a name, spaces, quotes or any of , : = #", i+1)
		}
		keys.All = append(keys.All, key)
		keys.hashes = append(keys.hashes, sha256.Sum256([]byte(key)))
	}
	if keys.All == nil {
		return Keys{}, errors.New("the file contains no keys: write one per line")
	}
	return keys, nil
}

// plausibleKey rejects the syntax of lists, YAML and environment files, whose lines would otherwise become keys that are easy to guess. A
// trailing = is allowed for Base64.
func plausibleKey(key string) bool {
	key = strings.TrimRight(key, "=")
	return strings.ContainsFunc(key, func(c rune) bool { return unicode.IsLetter(c) || unicode.IsDigit(c) }) &&
		!strings.ContainsAny(key, `,:=#"'[]{}`) && !strings.ContainsFunc(key, func(c rune) bool { return c < ' ' || c > '~' })
}

// Has reports whether a client may use the key.
func (k Keys) Has(key string) bool {
	given, found := sha256.Sum256([]byte(key)), 0
	for i := range k.hashes {
		found |= subtle.ConstantTimeCompare(given[:], k.hashes[i][:])
	}
	return found == 1
}
