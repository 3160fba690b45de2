package lint

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	codeBlock    = regexp.MustCompile("(?s)```.*?```")
	markdownLink = regexp.MustCompile(`\]\(([^):#\s]*)(?:#([^)\s]+))?\)`)
	heading      = regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation  = regexp.MustCompile(`[^\w -]`)
	pageMention  = regexp.MustCompile(`\bdocs/[a-z/-]+\.(md|svg)`)
)

// prose returns a Markdown file without its code blocks.
func prose(t *testing.T, name string) string {
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return codeBlock.ReplaceAllString(string(text), "")
}

func anchors(text string) (all []string) {
	for _, m := range heading.FindAllStringSubmatch(text, -1) {
		all = append(all, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
	}
	return all
}

// TestLinks follows the relative links of all Markdown files, and the pages that any file names by their path.
func TestLinks(t *testing.T) {
	trackedFiles(t, func(name, _ string) {
		text, err := os.ReadFile(filepath.Join(root, name))
		if err != nil {
			return // removed, and not yet in git
		}
		for _, page := range pageMention.FindAll(text, -1) {
			require.FileExists(t, filepath.Join(root, string(page)), name)
		}
		if path.Ext(name) != ".md" {
			return
		}
		for _, m := range markdownLink.FindAllStringSubmatch(prose(t, name), -1) {
			target := name
			if m[1] != "" {
				target = path.Join(path.Dir(name), m[1])
			}
			_, err := os.Stat(filepath.Join(root, target))
			require.NoError(t, err, name)
			if m[2] != "" {
				require.Contains(t, anchors(prose(t, target)), m[2], "%s links to %s", name, target)
			}
		}
	})
}
