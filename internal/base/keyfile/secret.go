package keyfile

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/internal/base/knob"
)

// minEncrypting is the least length of a secret from which TLS keys are derived. Whoever records a connection
// can test guesses of the secret offline.
const minEncrypting = 32

// Secret is what authenticates a process's connections. The zero value is no secret.
type Secret struct {
	// Encrypts is set if TCP connections must use TLS with keys that are derived from the secret.
	Encrypts bool

	fixed string
	file  *File[Secrets]
}

// Secrets is the value of a Secret at one time.
type Secrets struct {
	// Used has the secret to present to a peer: the file's first line. If the file has more, its whole text
	// follows, for a peer that has refused the first. That peer may have the same text in SERRY_SECRET.
	Used []string
	// Accepted has all secrets that a peer may present. It begins with the first of Used.
	Accepted []string
}

// OpenSecret returns the given secret, or if that is empty the one of SERRY_SECRET_FILE or SERRY_SECRET.
func OpenSecret(given string, log *slog.Logger) (s Secret, err error) {
	if path := knob.SecretFile.Value(); given == "" && path != "" {
		s.file, err = secretFile(path, log)
		return s, err
	}
	if given == "" {
		given = knob.Secret.Value()
	}
	return Secret{fixed: given}, nil
}

// OpenEncrypting is OpenSecret for connections that obey SERRY_ENCRYPT. If they have TLS already, that suffices.
func OpenEncrypting(given string, hasTLS bool, log *slog.Logger) (Secret, error) {
	s, err := OpenSecret(given, log)
	if err != nil || hasTLS || !knob.Encrypt.Value() {
		return s, err
	}
	s.Encrypts = true
	if !s.IsSet() || isShort(s.all().Used[0]) {
		return s, errShort
	}
	return s, nil
}

var errShort = fmt.Errorf("SERRY_ENCRYPT=on needs a secret of %d characters or more: put the output of "+
	"`openssl rand -hex 32` into SERRY_SECRET, or into the first line of SERRY_SECRET_FILE", minEncrypting)

// Check returns the error with which a store or a transfer engine would fail to open its secret.
func Check() error {
	_, err := OpenEncrypting("", false, slog.New(slog.DiscardHandler))
	return err
}

// CheckForRanks returns an error if the processes that this one starts could not all read the secret.
func CheckForRanks() error {
	if isPipe(knob.SecretFile.Value()) {
		return errors.New("SERRY_SECRET_FILE is a pipe, which only one rank could read; give a file, or use SERRY_SECRET")
	}
	_, err := OpenSecret("", slog.New(slog.DiscardHandler))
	return err
}

func isShort(secret string) bool { return len(secret) < minEncrypting }

// InEnvironment reports whether a variable gives this process a secret.
func InEnvironment() bool { return knob.SecretFile.Value() != "" || knob.Secret.Value() != "" }

// IsSet reports whether there is a secret. That never changes.
func (s Secret) IsSet() bool { return s.file != nil || s.fixed != "" }

func (s Secret) all() Secrets {
	switch {
	case s.file != nil:
		return s.file.Get()
	case s.fixed != "":
		return Secrets{Used: []string{s.fixed}, Accepted: []string{s.fixed}}
	}
	return Secrets{}
}

// Get returns the present secrets. If s.Encrypts, those are only the long ones.
func (s Secret) Get() Secrets {
	all := s.all()
	if !s.Encrypts {
		return all
	}
	long := func(list []string) []string { return slices.DeleteFunc(slices.Clone(list), isShort) }
	return Secrets{Used: long(all.Used), Accepted: long(all.Accepted)}
}

// Watch calls changed after each change of the secrets, until stop has returned. changed must not block.
func (s Secret) Watch(changed func()) (stop func()) {
	if s.file == nil {
		return func() {}
	}
	return s.file.watchers.add(changed)
}

// shared is the file of SERRY_SECRET_FILE. All engines and worlds of a process share it, so they change their
// secret together, and a later one opens even while the file is being replaced.
var shared struct {
	sync.Mutex
	file *File[Secrets]
}

func secretFile(path string, log *slog.Logger) (*File[Secrets], error) {
	shared.Lock()
	defer shared.Unlock()
	if shared.file != nil && shared.file.path == path {
		shared.file.Reload()
		return shared.file, nil
	}
	read, encrypts := source(path), knob.Encrypt.Value()
	file, err := open(path, log, func(earlier Secrets) (Secrets, error) {
		text, err := read()
		if err != nil {
			return earlier, err
		}
		secrets, err := parseSecrets(text)
		wasLong := encrypts && len(earlier.Used) > 0 && !isShort(earlier.Used[0])
		if err == nil && wasLong && isShort(secrets.Used[0]) {
			err = errShort
		}
		if err != nil {
			return earlier, fmt.Errorf("%s: %w", path, err)
		}
		if doubt := secrets.doubt(encrypts); doubt != "" {
			err = warning{fmt.Errorf("SERRY_SECRET_FILE %s: %s", path, doubt)}
		}
		return secrets, err
	})
	if errors.Is(err, os.ErrNotExist) { // do not print the value, which may be the secret itself
		err = errors.New("there is no such file; give the absolute path, without ~, of a file that has the secret")
	}
	if err != nil {
		return nil, fmt.Errorf("SERRY_SECRET_FILE: %w", err)
	}
	shared.file = file
	return file, nil
}

// wrappedBase64 matches Base64 that a tool has wrapped, if its last line is short enough to be guessed.
var wrappedBase64 = regexp.MustCompile(`^(([A-Za-z0-9+/]{64}\n)+|([A-Za-z0-9+/]{76}\n)+)([A-Za-z0-9+/=]{4}){1,3}$`)

// withoutWeakLines drops the lines that are only guessable parts of one secret of several lines.
func withoutWeakLines(text string) string {
	first, _, _ := strings.Cut(text, "\n")
	isHex := strings.Trim(first, "0123456789abcdefABCDEF") == ""
	if wrappedBase64.MatchString(text) && !isHex {
		return text[:strings.LastIndex(text, "\n")]
	}
	return text
}

// parseSecrets parses a file of secrets. A line means what it would mean in SERRY_SECRET, so the file has no comments.
func parseSecrets(text string) (s Secrets, err error) {
	if strings.Contains(text, "\x00") {
		return s, errNotText
	}
	whole := knob.Unquote(text)
	text = strings.TrimSpace(lineEnds.Replace(text))
	if strings.HasPrefix(text, "-----BEGIN ") { // PEM is one secret, and some of its lines are well known
		return Secrets{Used: []string{whole}, Accepted: []string{whole}}, nil
	}
	for line := range strings.Lines(withoutWeakLines(text)) {
		if secret := knob.Unquote(line); secret != "" {
			s.Accepted = append(s.Accepted, secret)
		}
	}
	if len(s.Accepted) == 0 {
		return s, fmt.Errorf("%w: write one secret on each line", ErrEmpty)
	}
	s.Used = []string{s.Accepted[0]}
	if whole != s.Accepted[0] {
		s.Used, s.Accepted = append(s.Used, whole), append(s.Accepted, whole)
	}
	return s, nil
}

// doubt returns a warning about secrets that probably do not do what their author wants, or "".
func (s Secrets) doubt(encrypts bool) string {
	isComment := func(secret string) bool { return strings.HasPrefix(secret, "#") }
	switch {
	case slices.ContainsFunc(s.Accepted, isComment):
		return "a line that begins with # is a secret too; to revoke a secret, delete its line"
	case encrypts && slices.ContainsFunc(s.Accepted, isShort):
		return fmt.Sprintf("with SERRY_ENCRYPT=on, a line of fewer than %d characters is not accepted as a secret", minEncrypting)
	}
	return ""
}

var plainText sync.Once

// WarnOfPlainText is called by whatever SERRY_ENCRYPT does not cover. It warns once in each process.
func WarnOfPlainText(log *slog.Logger) {
	if knob.Encrypt.Value() {
		plainText.Do(func() {
			knob.Logger(log).Warn("SERRY_ENCRYPT=on does not cover collectives, RDMA or the rendezvous, and this " +
				"process uses one of them: that traffic is not encrypted")
		})
	}
}
