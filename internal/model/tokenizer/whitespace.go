package tokenizer

import (
	"regexp"
	"strings"
	"unicode"
)

var (
	tagStart = regexp.MustCompile(`\{[{%#][-+]?`)
	rawEnd   = regexp.MustCompile(`(\{%[-+]?)\s*endraw\s*[-+]?%\}`)

	escapeLiteral = strings.NewReplacer(`\`, `\\`, `"`, `\"`)
)

// resolveWhitespace applies Jinja's whitespace control to a template, with trim_blocks and lstrip_blocks as transformers sets them. Our
// Jinja library gets that wrong: it trims text that is not next to the tag, and supports neither {%+ nor raw blocks. So each literal text
// becomes a string expression, which the library cannot trim. From an unclosed tag on, the source is copied unchanged, so that the library
// reports the error.
func resolveWhitespace(source string) string {
	var out strings.Builder
	writeText := func(text string) {
		if text != "" {
			out.WriteString(`{{"` + escapeLiteral.Replace(text) + `"}}`)
		}
	}
	for at, raw := 0, false; ; {
		rest := source[at:]
		opener := tagStart.FindStringIndex(rest)
		if raw {
			opener = rawEnd.FindStringSubmatchIndex(rest)
			if opener == nil {
				return out.String() + "{% raw" + rest
			}
			opener = opener[2:]
		}
		if opener == nil {
			writeText(rest)
			return out.String()
		}
		kind, leftSign := rest[opener[0]+1], rest[opener[1]-1]
		body, rightSign, size := scanTag(rest[opener[1]:], kind)
		if size < 0 {
			return out.String() + rest
		}
		text := rest[:opener[0]]
		line := strings.LastIndexByte(text, '\n') + 1
		startsLine := line > 0 || at == 0 || source[at-1] == '\n'
		if leftSign == '-' {
			text = strings.TrimRightFunc(text, unicode.IsSpace)
		} else if leftSign != '+' && kind != '{' && startsLine && strings.TrimSpace(text[line:]) == "" {
			text = text[:line]
		}
		writeText(text)

		endsRaw := raw
		raw = kind == '%' && strings.TrimSpace(body) == "raw"
		if kind == '{' {
			out.WriteString("{{ " + body + " }}")
		} else if kind == '%' && !raw && !endsRaw {
			out.WriteString("{% " + body + " %}")
		}
		rest = rest[opener[1]+size:]
		if rightSign == '-' {
			rest = strings.TrimLeftFunc(rest, unicode.IsSpace)
		} else if rightSign != '+' && kind != '{' && !raw {
			rest = strings.TrimPrefix(rest, "\n")
		}
		at = len(source) - len(rest)
	}
}

// scanTag parses the text that follows a tag's opening delimiter, whose second character is kind. It returns the tag's body, the + or -
// before its closing delimiter or 0, and the number of bytes up to the end of that delimiter. size is -1 if the tag is not closed.
func scanTag(source string, kind byte) (body string, sign byte, size int) {
	closer := string(kind) + "}"
	if kind == '{' {
		closer = "}}"
	}
	var b []byte
	for i, depth, quote := 0, 0, byte(0); i < len(source); i++ {
		c := source[i]
		if quote == 0 && depth == 0 && strings.HasPrefix(source[i:], closer) {
			if i > 0 && (source[i-1] == '-' || source[i-1] == '+') {
				b, sign = b[:len(b)-1], source[i-1]
			}
			return string(b), sign, i + len(closer)
		}
		b = append(b, c)
		switch {
		case kind == '#':
		case quote != 0 && c == '\\' && i+1 < len(source):
			i++
			b = append(b, source[i])
		case quote != 0:
			if c == quote {
				quote = 0
			}
		case c == '"' || c == '\'':
			quote = c
		case c == '{':
			depth++
		case c == '}':
			depth--
			b = append(b, ' ') // add a space, or the library would take the }} of nested dictionaries for the tag's end
		}
	}
	return "", 0, -1
}
