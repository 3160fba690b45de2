// Package setting checks the settings that the store's clients and masters have in common.
package setting

import (
	"fmt"
	"net"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/serry-project/serry/store/internal/protocol"
)

// CheckName returns an error if the name of a tenant, a segment or a cluster is too long or not printable.
func CheckName(what, name string) error {
	switch {
	case len(name) > protocol.MaxName:
		return fmt.Errorf("%w: the %s has %d bytes, and at most %d are allowed", protocol.ErrInvalid, what, len(name), protocol.MaxName)
	case !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl):
		return fmt.Errorf("%w: the %s %q is not printable UTF-8", protocol.ErrInvalid, what, name)
	}
	return nil
}

// WithPort adds the master's default port to a host that has none.
func WithPort(address string) string {
	if _, _, err := net.SplitHostPort(address); err != nil {
		return net.JoinHostPort(strings.Trim(address, "[]"), protocol.DefaultPort)
	}
	return address
}
