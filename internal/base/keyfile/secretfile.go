package keyfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/serry-project/serry/internal/base/knob"
)

// Each line of a secret file admits a peer. So the lines of a file that was meant as something else, such as the
// braces of JSON, would admit anybody. A file that is plainly something else is refused. A short line alone gives
// only a warning, because a rotation away from a short secret needs it.

// minUnguessable is the length below which a line counts as easy to guess.
const minUnguessable = 16

const fileAdvice = "write only secrets into it, one on each line, such as the output of `openssl rand -hex 32`"

// formats has, for each format, a pattern of lines that are syntax and that nobody chooses as a secret.
var formats = []struct {
	name   string
	syntax *regexp.Regexp
}{
	{"JSON", regexp.MustCompile(`(?m)^\s*([{\[]|[}\]],?|"[^"\n]*"\s*: .*)\s*$`)},
	{"YAML", regexp.MustCompile(`(?m)^(---|[\w-]+:( [|>]-?)?|[\w-]+: .*\n[\w-]+: .*)\s*$`)},
	// Every line must be an item or a comment, so that a rotation away from a secret that begins with "- " works.
	{"YAML", regexp.MustCompile(`\A(\s*#.*\n)*\s*-[ \t].*(\n\s*(#|-[ \t]).*)*\z`)},
	{"INI or TOML", regexp.MustCompile(`(?m)^\[[\w .-]+\]\s*\n.*=`)},
	{"a list of variables", regexp.MustCompile(`(?m)^((export )?[A-Z_][A-Z0-9_]*=[^=\n].*(\n+|$)){2}`)},
	{"XML", regexp.MustCompile(`(?m)^\s*(<\?xml .*|</[\w:-]+>)\s*$`)},
	{"PEM after other text", regexp.MustCompile(`(?m)^-----(BEGIN|END) `)},
}

// assignment matches a line that sets a variable, as in an env file. The padding of Base64 does not match, because no value follows it.
var assignment = regexp.MustCompile(`^(export\s+)?[A-Z_][A-Z0-9_]*\s*=\s*[^=\s].*$`)

// yamlLine matches a line that is an item of a YAML list, or a key with its value.
var yamlLine = regexp.MustCompile(`^(-|[\w-]+:)[ \t]+\S.*$`)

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
// Its errors never quote a line.
func parseSecrets(text string) (s Secrets, err error) {
	if strings.Contains(text, "\x00") {
		return nil, errors.New("the file is UTF-16 or binary: save it as UTF-8, and " + fileAdvice)
	}
	whole := knob.Unquote(text)
	text = strings.TrimSpace(lineEnds.Replace(text))
	if strings.HasPrefix(text, "-----BEGIN ") { // PEM is one secret, and some of its lines are well known
		return Secrets{whole}, nil
	}
	for line := range strings.Lines(withoutWeakLines(text)) {
		if secret := knob.Unquote(line); secret != "" {
			s = append(s, secret)
		}
	}
	if len(s) == 0 {
		return nil, fmt.Errorf("%w: write one secret on each line", ErrEmpty)
	}
	if format := otherFormat(text, s); format != "" {
		return nil, fmt.Errorf("the file looks like %s, and each of its lines would count as a secret: %s", format, fileAdvice)
	}
	if whole != s[0] {
		s = append(s, whole)
	}
	return s, nil
}

// otherFormat names what a file is, if that is plainly no list of secrets. A single line is always one secret.
func otherFormat(text string, lines []string) string {
	if len(lines) == 1 {
		return ""
	}
	if isJSON(text) {
		return "JSON"
	}
	// A rotation away from a binary secret has a line of proper text.
	isProper := func(line string) bool { return !isBinary(line) && !isGuessable(line) }
	if slices.ContainsFunc(lines, isBinary) && !slices.ContainsFunc(lines, isProper) {
		return "random bytes with line ends among them"
	}
	for _, format := range formats {
		if format.syntax.MatchString(text) {
			return format.name
		}
	}
	return ""
}

func isJSON(text string) bool { return strings.ContainsAny(text, "{[") && json.Valid([]byte(text)) }

func isGuessable(line string) bool { return len(line) < minUnguessable }

func isBinary(line string) bool {
	isControl := func(c rune) bool { return unicode.IsControl(c) && c != '\t' }
	return !utf8.ValidString(line) || strings.ContainsFunc(line, isControl)
}

// doubt returns a warning about secrets that probably do not do what their author wants, or "".
func (s Secrets) doubt(encrypts bool) string {
	isComment := func(secret string) bool { return strings.HasPrefix(secret, "#") }
	switch {
	case slices.ContainsFunc(s, isComment):
		return "a line that begins with # is a secret too; to revoke a secret, delete its line"
	case encrypts && slices.ContainsFunc(s, isShort):
		return fmt.Sprintf("with SERRY_ENCRYPT=on, a line of fewer than %d characters is not accepted as a secret", minEncrypting)
	case slices.ContainsFunc(s, isGuessable):
		return fmt.Sprintf("a line has fewer than %d characters, and whoever guesses it is admitted; "+
			"rotate to the output of `openssl rand -hex 32`, and then delete that line", minUnguessable)
	case isJSON(s[0]):
		return "the file looks like JSON, and the secret is its whole line, not a value in it"
	case slices.ContainsFunc(s, assignment.MatchString):
		return "a line looks like NAME=value, and the secret is the whole line, not the value in it"
	case slices.ContainsFunc(s, yamlLine.MatchString):
		return "a line looks like YAML, and the secret is the whole line, not the value in it"
	}
	return ""
}
