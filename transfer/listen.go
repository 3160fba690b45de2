package transfer

import (
	"fmt"
	"net"
	"strconv"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// checkListen returns an error if this host cannot listen on one of the entries. setting names their source in the error.
func checkListen(setting string, entries []string) error {
	for _, entry := range entries {
		if _, port, err := net.SplitHostPort(entry); err == nil {
			if _, err := strconv.ParseUint(port, 10, 16); err != nil {
				return fmt.Errorf("%w: %s has %q, whose port is not a number up to 65535", ErrInvalid, setting, entry)
			}
		}
		if peernet.CheckListen(entry) != nil {
			return fmt.Errorf(`%w: %s has %q, which is no interface, address or name of this host; write one entry for each, `+
				`such as "eth1", "10.0.0.2" or "10.0.0.2:7000"`, ErrInvalid, setting, entry)
		}
	}
	return nil
}
