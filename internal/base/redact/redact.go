// Package redact removes passwords from URLs before they are printed.
package redact

import (
	"regexp"
	"strings"
)

// Mask stands in for a secret value.
const Mask = "***"

var secretOption = regexp.MustCompile(`(?i)([?&](?:password|passwd|pass|pwd|token|secret)=)[^&]*`)

// URL returns s with its password replaced by Mask. It also accepts malformed URLs: everything between the first colon after
// the scheme and the last @ counts as the password, because users forget to escape slashes and question marks.
func URL(s string) string {
	return secretOption.ReplaceAllString(userInfo(s), "${1}"+Mask)
}

func userInfo(s string) string {
	at := strings.LastIndexByte(s, '@')
	if at < 0 {
		return s
	}
	start := 0
	if scheme, _, ok := strings.Cut(s[:at], "://"); ok && !strings.Contains(scheme, ":") {
		start = len(scheme) + len("://")
	}
	user, _, ok := strings.Cut(s[start:at], ":")
	if !ok {
		return s
	}
	return s[:start] + user + ":" + Mask + s[at:]
}

var hostList = regexp.MustCompile(`^((\[[^\]]*\]|[^:,]*)(:\d+)?(,|$))*$`)

// Unescaped reports whether a / or ? in the password of a URL ends the host part early, so that a parser would take the start
// of the password for a port.
func Unescaped(s string) bool {
	_, rest, _ := strings.Cut(s, "://")
	end := strings.IndexAny(rest, "/?")
	if end < 0 || !strings.Contains(rest[end:], "@") {
		return false
	}
	return !hostList.MatchString(rest[strings.LastIndexByte(rest[:end], '@')+1 : end])
}
