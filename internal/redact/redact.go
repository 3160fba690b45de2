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
