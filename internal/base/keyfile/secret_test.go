package keyfile

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/knob"
)

const strong = "5f1d0c9a7be34a61c2d8e90f13b7a456"

// logged collects a log that a background reload may write to.
type logged struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logged) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logged) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func replace(t *testing.T, path, text string) {
	require.NoError(t, os.WriteFile(path+".new", []byte(text), 0o600))
	require.NoError(t, os.Rename(path+".new", path))
}

func useFile(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "secret")
	replace(t, path, text)
	t.Setenv("SERRY_SECRET_FILE", path)
	return path
}

func TestALineMeansWhatTheVariableMeans(t *testing.T) {
	for _, secret := range []string{"a b", "#a", "a#b,c:d=", `"quoted"`, "'a", "\tä\xff ", "{}", "- a"} {
		t.Setenv("SERRY_SECRET", secret)
		for _, form := range []string{"%s", "%s\n", "\ufeff%s\r\n", "\n%s\r" + strong + "\r", "%s\n\n" + strong} {
			s, err := parseSecrets(fmt.Sprintf(form, secret))
			require.NoError(t, err)
			require.Equal(t, knob.Secret.Value(), s[0], "%q in %q", secret, form)
		}
	}
}

func TestASecretOfSeveralLines(t *testing.T) {
	line := strings.Repeat("Zz", 32)
	for text, lines := range map[string][]string{
		line + "\n" + line[:22] + "==\n":               {line, line[:22] + "=="},
		strings.Repeat("a1", 32) + "\nabcd\n":          {strings.Repeat("a1", 32), "abcd"}, // a rotation from a short secret
		line + "\nAA==\n":                              {line},
		line + line[:12] + "\r\n" + line[:10] + "==\n": {line + line[:12]},
		"-----BEGIN KEY-----\nZz\n-----END KEY-----\n": nil,
	} {
		s, err := parseSecrets(text)
		require.NoError(t, err)
		require.Equal(t, append(lines, strings.TrimSpace(text)), []string(s))
	}
}

func TestAFileThatIsSomethingElseIsRefused(t *testing.T) {
	for text, cause := range map[string]string{
		"{\n  \"secret\": \"%s\"\n}\n":                     "JSON",
		"{\r\n\"a\":\"b\"\r\n}\r\n%s\r\n":                  "JSON",
		"[\"a\",\n\"%s\"]":                                 "JSON",
		"apiVersion: v1\nsecret: %s\n":                     "YAML",
		"data:\n  secret: %s\n":                            "YAML",
		"- old-secret-of-some-length\n- %s\n":              "YAML",
		"# secrets\r\n  - \"%s\"\r\n":                      "YAML",
		"[default]\nsecret = %s\n":                         "INI",
		"USER=admin\nSECRET=%s\n":                          "a list of variables",
		"<secret>\n%s\n</secret>\n":                        "XML",
		"%s\n-----BEGIN KEY-----\nZz\n-----END KEY-----\n": "PEM",
		"\x8f\x3a\xc1%s\nQ":                                "random bytes",
		"Q\r\x01%s":                                        "random bytes",
	} {
		path := useFile(t, fmt.Sprintf(text, strong))
		_, err := OpenSecret("", nil)
		require.ErrorContains(t, err, path+": the file looks like "+cause, text)
		require.NotContains(t, err.Error(), strong)
	}
}

func TestAShortSecretWorksWithAWarning(t *testing.T) {
	for text, warning := range map[string]string{
		"sesame\n":                     "fewer than 16",
		"sesame\n" + strong:            "fewer than 16",
		strong + "\nsesame\n":          "fewer than 16",
		`{"sesame": "` + strong + `"}`: "its whole line",
		strong + "\n" + strong + "\n":  "",
	} {
		useFile(t, text)
		log := &logged{}
		s, err := OpenSecret("", slog.New(slog.NewTextHandler(log, nil)))
		require.NoError(t, err)
		require.Subset(t, []string(s.Get()), strings.Split(strings.TrimSpace(text), "\n"))
		require.Contains(t, log.String(), warning)
		require.Equal(t, warning == "", log.String() == "")
		require.NotContains(t, log.String(), "sesame")
	}
}

func TestALineWithSyntaxWorksWithAWarning(t *testing.T) {
	for text, warning := range map[string]string{
		"SERRY_SECRET=" + strong:                                         "NAME=value",
		"export SERRY_SECRET=" + strong + "==":                           "NAME=value",
		strong + "\nSERRY_SECRET = " + strong:                            "NAME=value", // a rotation away from such a line
		"secret: " + strong:                                              "YAML",
		"- " + strong:                                                    "YAML",
		strings.Repeat("A", 43) + "=":                                    "",
		strings.Repeat("A", 22) + "==":                                   "",
		strings.Repeat("A", 22) + "==\n" + strings.Repeat("B", 43) + "=": "",
		"-" + strong + "\n-_" + strong:                                   "", // Base64 for URLs
	} {
		useFile(t, text+"\n")
		log := &logged{}
		s, err := OpenSecret("", slog.New(slog.NewTextHandler(log, nil)))
		require.NoError(t, err)
		require.Subset(t, []string(s.Get()), strings.Split(text, "\n"))
		require.Contains(t, log.String(), warning)
		require.Equal(t, warning == "", log.String() == "", text)
		require.NotContains(t, log.String(), strong)
	}
}

func TestTheOrderOfSources(t *testing.T) {
	first := func(given string) []string {
		s, err := OpenSecret(given, nil)
		require.NoError(t, err)
		require.Equal(t, s.IsSet(), given != "" || InEnvironment())
		return s.Get()
	}
	require.Empty(t, first(""))
	t.Setenv("SERRY_SECRET", "variable")
	require.Equal(t, []string{"variable"}, first(""))
	useFile(t, "file\n")
	require.Equal(t, []string{"file"}, first(""))
	require.Equal(t, []string{"given"}, first("given"))
}

func TestAnInvalidFileAtTheStart(t *testing.T) {
	t.Setenv("SERRY_SECRET", "no fallback")
	fifo := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	for path, want := range map[string]string{
		useFile(t, "\ufeff \r\n\"\"\n"):             "the file is empty",
		useFile(t, "\xff\xfea\x00"):                 "UTF-16",
		useFile(t, strings.Repeat("a", maxBytes+1)): "at most 1 MiB",
		t.TempDir(): "regular file",
		"/dev/zero": "regular file",
		fifo:        "the file is empty",
		"sesame":    "no such file",
	} {
		t.Setenv("SERRY_SECRET_FILE", path)
		_, err := OpenSecret("", nil)
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "sesame")
	}
}

func TestARemovedSecretStaysRevoked(t *testing.T) {
	path, log := useFile(t, "sesame1\n"), &logged{}
	s, err := OpenSecret("", slog.New(slog.NewTextHandler(log, nil)))
	require.NoError(t, err)
	changed := make(chan struct{}, 8)
	defer s.Watch(func() { changed <- struct{}{} })()
	replace(t, path, "sesame2\n")
	select { // nobody uses the secret meanwhile
	case <-changed:
	case <-time.After(time.Minute):
		t.Fatal("the file is not read again")
	}
	for _, damage := range []func(){func() { replace(t, path, "") }, func() { require.NoError(t, os.Remove(path)) }} {
		damage()
		later, err := OpenSecret("", nil)
		require.NoError(t, err)
		require.Equal(t, Secrets{"sesame2"}, later.Get())
	}
	replace(t, path, "sesame3\n#sesame2\n")
	s.file.Reload()
	s.file.Reload()
	require.NotContains(t, s.Get(), "sesame2")
	require.Equal(t, 1, strings.Count(log.String(), "begins with # is a secret too"))
	require.Contains(t, log.String(), "keeping the earlier contents")
	require.NotContains(t, log.String(), "sesame")
}

func TestEncryptionNeedsLongSecrets(t *testing.T) {
	long, quiet := strings.Repeat("x", minEncrypting), slog.New(slog.DiscardHandler)
	t.Setenv("SERRY_ENCRYPT", "on")
	for _, given := range []string{"", long[1:]} {
		_, err := OpenEncrypting(given, false, quiet)
		require.ErrorContains(t, err, "32 characters")
		s, err := OpenEncrypting(given, true, quiet)
		require.NoError(t, err)
		require.False(t, s.Encrypts)
	}
	useFile(t, "short\n"+long)
	require.ErrorContains(t, Check(), "32 characters")
	require.NoError(t, CheckForRanks())

	path := useFile(t, long+"\nshort")
	s, err := OpenEncrypting("", false, quiet)
	require.NoError(t, err)
	want := []string{long, long + "\nshort"}
	require.Equal(t, Secrets(want), s.Get())
	replace(t, path, "short")
	s.file.Reload()
	require.Equal(t, Secrets(want), s.Get(), "the file is invalid")
}

func TestAPipeIsReadOnce(t *testing.T) {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	go func() {
		time.Sleep(20 * time.Millisecond)
		_, _ = w.WriteString("token\n")
		w.Close()
	}()
	log := &logged{}
	f, err := Text(fmt.Sprint("/dev/fd/", r.Fd()), slog.New(slog.NewTextHandler(log, nil)), Token)
	require.NoError(t, err)
	f.Reload()
	require.Equal(t, "token", f.Get())
	require.Empty(t, log.String())
}

func FuzzSecrets(f *testing.F) {
	for _, text := range []string{"", "a\rb", "\"\"\n'a'", "\ufeff", "-----BEGIN \n", "\"a\nb\""} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if s, err := parseSecrets(text); err == nil {
			require.NotContains(t, s, "")
			require.NotEmpty(t, s)
		}
	})
}
