package keyfile

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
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

// Secrets is the value of a Secret at one time: the file's lines, in the order in which to present them to a peer.
// If the file has several, its whole text follows, because a peer may have that text in SERRY_SECRET.
type Secrets []string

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
	if !s.IsSet() || isShort(s.all()[0]) {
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
		return Secrets{s.fixed}
	}
	return nil
}

// Get returns the present secrets. If s.Encrypts, those are only the long ones.
func (s Secret) Get() Secrets {
	all := s.all()
	if !s.Encrypts {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), isShort)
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
		wasLong := encrypts && len(earlier) > 0 && !isShort(earlier[0])
		if err == nil && wasLong && isShort(secrets[0]) {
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
