//go:build linux && cgo

package rdma

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestDeclarations has the C compiler compare our declarations with the libraries' own headers.
func TestDeclarations(t *testing.T) {
	for file, headers := range map[string][]string{
		"verbs_abi.h":         {"infiniband/verbs.h"},
		"fabric_abi.h":        {"rdma/fabric.h", "rdma/fi_cm.h", "rdma/fi_errno.h", "rdma/fi_rma.h"},
		"fabric_dmabuf_abi.h": {"rdma/fi_domain.h", "rdma/fi_endpoint.h"},
	} {
		t.Run(file, func(t *testing.T) {
			var includes string
			for _, h := range headers {
				includes += "#include <" + h + ">\n"
			}
			if file == "fabric_dmabuf_abi.h" {
				includes += `_Static_assert(FI_MAJOR_VERSION > 1 || FI_MINOR_VERSION >= 20, "libfabric is older than 1.20");` + "\n"
			}
			if out, err := compile(includes); err != nil {
				t.Skipf("needs a C compiler and the headers: %v\n%s", err, out)
			}
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			out, err := compile(includes + assertions(t, string(text)))
			require.NoError(t, err, "%s", out)
			// The check notices a wrong layout.
			_, err = compile(includes + assertions(t, strings.NewReplacer("unused1[2]", "unused1[3]", "int fd;", "char fd;").Replace(string(text))))
			require.Error(t, err)
		})
	}
}

func compile(source string) ([]byte, error) {
	cc := exec.Command("cc", "-fsyntax-only", "-xc", "-")
	cc.Stdin = strings.NewReader(source)
	return cc.CombinedOutput()
}

var (
	constantLine = regexp.MustCompile(`^(?:  |#define )([A-Z][A-Z0-9_]+)(?: =)? (.*?),?$`)
	structLine   = regexp.MustCompile(`^struct (\w+) \{(?: // (prefix|functions))?$`)
	functionLine = regexp.MustCompile(`^  (.*)\(\*(\w+)\)(\(.*\));(?: // (\S+))?$`)
	fieldLine    = regexp.MustCompile(`^  [^(]*?(?:\(8\))?[^(]* (\w+)(?:\[\d+\])?;(?: // (\S+))?$`)
	otherLine    = regexp.MustCompile(`^(//.*|#pragma.*|#include.*|enum \{|\};|struct \w+;|)$`)
)

// assertions turns one of our headers into C that declares its structures under other names, and asserts that they match.
func assertions(t *testing.T, header string) string {
	var types, checks strings.Builder
	check := func(format string, args ...any) {
		fmt.Fprintf(&checks, "_Static_assert(%[1]s, %[1]q);\n", fmt.Sprintf(format, args...))
	}
	var name, kind string // of the structure that is being read
	member := func(ours, theirs string) string {
		if theirs == "" {
			theirs = ours
		}
		check("offsetof(struct our_%s, %s) == offsetof(struct %[1]s, %[3]s)", name, ours, theirs)
		check("sizeof ((struct our_%s*)0)->%s == sizeof ((struct %[1]s*)0)->%[3]s", name, ours, theirs)
		return fmt.Sprintf("((struct %s*)0)->%s", name, theirs)
	}
	header = regexp.MustCompile(`,\n {4,}`).ReplaceAllString(header, ", ")
	for line := range strings.SplitSeq(header, "\n") {
		if m := structLine.FindStringSubmatch(line); m != nil {
			name, kind = m[1], m[2]
			if kind == "" {
				check("sizeof(struct our_%s) == sizeof(struct %[1]s)", name)
			}
			fmt.Fprintf(&types, "struct our_%s {\n", name)
			continue
		}
		if name != "" {
			types.WriteString(line + "\n")
		}
		if m := constantLine.FindStringSubmatch(line); m != nil {
			check("%s == (%s)", m[1], m[2])
		} else if m := functionLine.FindStringSubmatch(line); m != nil {
			real := "&" + m[2]
			if kind != "functions" {
				real = member(m[2], m[4])
			}
			check("__builtin_types_compatible_p(__typeof__(%s), %s(*)%s)", real, m[1], m[3])
		} else if m := fieldLine.FindStringSubmatch(line); m != nil {
			if !strings.HasPrefix(m[1], "unused") {
				member(m[1], m[2])
			}
		} else {
			require.Regexp(t, otherLine, line, "this line would go unchecked")
			if line == "};" {
				name = ""
			}
		}
	}
	return "#include <stddef.h>\n" + types.String() + checks.String()
}
