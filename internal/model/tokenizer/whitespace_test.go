package tokenizer

import (
	"strings"
	"testing"

	"github.com/ardanlabs/jinja"
	"github.com/stretchr/testify/require"
)

// whitespaceCases are templates with what Jinja2 renders for x = "X". TestTemplatesAgainstTransformers checks them there.
var whitespaceCases = map[string]string{
	"{%- if x -%}Say: {{ x }}{%- endif -%}":            "Say: X",
	"{% if x %}{{ x }}\nb{% endif %}":                  "X\nb",
	"a\n  {{ x }}{% if x %}b{% endif %}":               "a\n  Xb",
	"{{ x }}  {% if x %}b{% endif %}":                  "X  b",
	"{{ x -}}{{ x }} b":                                "XX b",
	"  {% if x %}\n  {# it's #}\n\t{% endif %}\n\nb":   "\nb",
	"a\n  {%+ if x +%}\nb{% endif %}":                  "a\n  \nb",
	"a \u00a0\n{{- x -}}\v\n b":                        "aXb",
	`"a" \n \ 'b' } {{ "-%} }}" }}`:                    `"a" \n \ 'b' } -%} }}`,
	"{% raw %}\n{{ x }} {% if %} {%- endraw %}\nb":     "\n{{ x }} {% if %}b",
	"{{ {'a': {'b': x}}['a']['b'] }}":                  "X",
	"{% set y %} a {% endset %}{{ y }}|{{ y | trim }}": " a |a",
}

func renderX(source string) (string, error) {
	template, err := jinja.Compile(resolveWhitespace(source))
	if err != nil {
		return "", err
	}
	return template.Render(map[string]any{"x": "X"})
}

func TestWhitespaceControl(t *testing.T) {
	for source, want := range whitespaceCases {
		got, err := renderX(source)
		require.NoError(t, err, "%q", source)
		require.Equal(t, want, got, "%q", source)
	}
	for _, source := range []string{"a {{ x", "{% raw %} a", "{# a", "{{ 'a }}"} {
		_, err := renderX(source)
		require.Error(t, err, source)
	}
}

func FuzzWhitespaceControl(f *testing.F) {
	for source := range whitespaceCases {
		f.Add(source)
	}
	f.Fuzz(func(t *testing.T, source string) {
		resolveWhitespace(source)
		text := strings.ReplaceAll(strings.ToValidUTF8(source, ""), "{", "}")
		got, err := renderX("{% if x +%}" + text + "{%+ endif %}")
		require.NoError(t, err)
		require.Equal(t, text, got)
	})
}
