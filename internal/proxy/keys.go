package proxy

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
)

// reloadInterval is how long the contents of a key's or a certificate's file are used before it is read again.
const reloadInterval = time.Second

// Secret is a value read from files that may be replaced while the proxy runs, as happens with the files of a Kubernetes Secret. While the
// files cannot be read, the last value stays in use.
type Secret[T any] struct {
	path string
	read func() (T, error)
	keep func(earlier T, err error) T // if set, it returns what stays in use after an error

	mu       sync.Mutex
	value    T
	readAt   time.Time
	reported string
}

func newSecret[T any](path string, read func() (T, error)) (*Secret[T], error) {
	value, err := read()
	if err != nil {
		return nil, err
	}
	return &Secret[T]{path: path, read: read, value: value, readAt: time.Now()}, nil
}

func (s *Secret[T]) get(log *slog.Logger) T {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.readAt) < reloadInterval {
		return s.value
	}
	value, err := s.read()
	s.readAt = time.Now()
	if err == nil {
		if s.reported != "" || !reflect.DeepEqual(value, s.value) {
			log.Info("using the new contents of a file", "file", s.path)
		}
		s.value, s.reported = value, ""
		return s.value
	}
	if s.keep != nil {
		s.value = s.keep(s.value, err)
	}
	if s.reported != err.Error() {
		s.reported = err.Error()
		log.Warn("keeping the earlier contents of a file"+either(s.keep != nil, ", apart from clients' keys that it has commented out", ""), "error", err)
	}
	return s.value
}

// readSmallFile reads a regular file of at most 1 MiB. It refuses pipes and devices, which could block or never end.
func readSmallFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && (!info.Mode().IsRegular() || info.Size() > maxProbeBody) {
		return nil, fmt.Errorf("%s must be a regular file of at most 1 MiB", path)
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(io.LimitReader(file, maxProbeBody))
}

// Certificate returns the certificate in two PEM files.
func Certificate(certFile, keyFile string) (*Secret[*tls.Certificate], error) {
	return newSecret(certFile, func() (*tls.Certificate, error) {
		chain, err := readSmallFile(certFile)
		if err != nil {
			return nil, err
		}
		key, err := readSmallFile(keyFile)
		if err != nil {
			return nil, err
		}
		pair, err := tls.X509KeyPair(bytes.TrimPrefix(chain, []byte(byteOrderMark)), bytes.TrimPrefix(key, []byte(byteOrderMark)))
		if err != nil {
			return nil, fmt.Errorf("%s and %s must be a certificate and its key in PEM format, without a passphrase: %w", certFile, keyFile, err)
		}
		return &pair, nil
	})
}

// Keys holds the API keys of one file.
type Keys struct {
	all    []string
	hashes [][sha256.Size]byte // hashed, so that a comparison takes the same time for keys of any length
}

// KeyFile returns the keys in a file, which has one on each line. It may have empty lines, and comments that begin with #.
func KeyFile(path string) (*Secret[Keys], error) {
	secret, err := newSecret(path, func() (Keys, error) {
		text, err := readSmallFile(path)
		if err != nil {
			return Keys{}, err
		}
		keys, err := parseKeys(string(text))
		if err != nil {
			return Keys{}, &keyFileError{fmt.Errorf("%s: %w", path, err), string(text)}
		}
		return keys, nil
	})
	if err == nil {
		secret.keep = withoutCommentedKeys
	}
	return secret, err
}

// keyFileError is the error for a key file that is readable but invalid. text is the file's contents.
type keyFileError struct {
	error
	text string
}

// withoutCommentedKeys revokes the keys that are commented out in an invalid file. A file becomes invalid, for example, when its last key
// is commented out. All other keys stay valid, because the file may be half written.
func withoutCommentedKeys(keys Keys, err error) Keys {
	invalid, ok := errors.AsType[*keyFileError](err)
	if !ok {
		return keys
	}
	keys.hashes = slices.Clone(keys.hashes)
	for line := range strings.Lines(lineEnds.Replace(invalid.text)) {
		comment, isComment := strings.CutPrefix(strings.TrimSpace(line), "#")
		if words := strings.Fields(strings.TrimLeft(comment, "#")); isComment && len(words) > 0 {
			revoked := sha256.Sum256([]byte(words[0]))
			keys.hashes = slices.DeleteFunc(keys.hashes, func(hash [sha256.Size]byte) bool { return hash == revoked })
		}
	}
	return keys
}

var lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n", byteOrderMark, "")

// parseKeys parses a key file. Its errors never quote a line, which could hold a key.
func parseKeys(text string) (keys Keys, err error) {
	if strings.Contains(text, "\x00") {
		return Keys{}, errors.New("the file is UTF-16 or binary: save it as UTF-8")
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
		keys.all = append(keys.all, key)
		keys.hashes = append(keys.hashes, sha256.Sum256([]byte(key)))
	}
	if keys.all == nil {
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

func (k Keys) has(key string) bool {
	given, found := sha256.Sum256([]byte(key)), 0
	for i := range k.hashes {
		found |= subtle.ConstantTimeCompare(given[:], k.hashes[i][:])
	}
	return found == 1
}

// anthropicKeyHeader is where Anthropic's clients send their key.
const anthropicKeyHeader = "X-Api-Key"

// bearer returns the token in a header's Authorization, or "".
func bearer(h http.Header) string {
	scheme, token, _ := strings.Cut(h.Get("Authorization"), " ")
	return either(strings.EqualFold(scheme, "Bearer"), strings.TrimSpace(token), "")
}

// withKey makes a route require one of the client keys, if any are configured. It does not read the body of a request that lacks a valid
// key.
func (p *Proxy) withKey(next http.HandlerFunc) http.HandlerFunc {
	if p.cfg.ClientKeys == nil {
		return next
	}
	return func(w http.ResponseWriter, r *http.Request) {
		keys := p.cfg.ClientKeys.get(p.cfg.Log)
		if keys.has(bearer(r.Header)) || keys.has(r.Header.Get(anthropicKeyHeader)) {
			next(w, r)
			return
		}
		p.metrics.requests.WithLabelValues("401").Inc()
		w.Header().Set("WWW-Authenticate", "Bearer")
		p.writeFailure(w, r, fail(http.StatusUnauthorized, "invalid_api_key", "the API key is missing or wrong; send it as a bearer token, or in the header x-api-key"))
	}
}
